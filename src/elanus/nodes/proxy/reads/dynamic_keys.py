"""Projects the dynamic field to the requested keys, since clients show all they receive and the rest may be large."""

from __future__ import annotations

from typing import Final, cast

import msgspec
import pyarrow as pa

from elanus.model.columns import Column, FewStrings

_OBJECTS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_encode: Final = msgspec.json.Encoder().encode


def with_keys(column: Column, keys: tuple[str, ...]) -> Column:
    """Reduce each JSON object to those of `keys` that it has, copying their values verbatim."""
    positions = dict(zip(keys, range(len(keys)), strict=True))
    if isinstance(column, FewStrings):
        return FewStrings([_chosen(positions, one) for one in column.items], column.kind, column.valid)
    documents = cast(pa.Array, column.values).to_pylist()
    return Column(pa.array([_chosen(positions, one) for one in documents], pa.large_binary()), column.valid)


def _chosen(positions: dict[str, int], document: bytes) -> bytes:
    """Return the document's members whose keys have a position, in that order."""
    try:
        found = _OBJECTS.decode(document)
    except msgspec.DecodeError:
        return document  # empty, or JSON that only lenient parsers accept: return it whole
    keys = (
        positions
        if len(positions) <= len(found)
        else sorted(filter(positions.__contains__, found), key=positions.__getitem__)
    )
    return _encode({key: found[key] for key in keys if key in found})
