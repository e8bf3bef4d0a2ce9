"""The dynamic field of a reply, whose keys clients show beside the other outputs.

It is projected to the requested keys, since clients show all they receive and the rest may be large.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final, cast

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import BYTE_US, run_or_offload
from elanus.model.columns import Column, FewStrings
from elanus.model.name_clashes import refuse_name_clash
from elanus.model.requests import OutgoingField

_OBJECTS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_encode: Final = msgspec.json.Encoder().encode
_COMPUTED_KEY: Final = r'"\$(query|score)|\\u00[2-7]'
"""Matches each document that may have a computed output's name as a key, however that is escaped."""
_MATCHED_BYTE_US: Final = 10 * BYTE_US


async def check_computed_names(compute: Compute, fields: Iterable[OutgoingField], names: Collection[str]) -> None:
    """Raise BadParameterError if the reply has a dynamic key with one of the `names` of its computed outputs."""
    for output in fields:
        if output.field.is_dynamic:
            await run_or_offload(compute, _MATCHED_BYTE_US * output.column.nbytes, _check_keys, output.column, names)


def _check_keys(column: Column, names: Collection[str]) -> None:
    documents = cast(pa.Array, column.values)
    for document in documents.filter(pc.match_substring_regex(documents, _COMPUTED_KEY)).to_pylist():
        with suppress(msgspec.DecodeError):
            if clashes := _OBJECTS.decode(document).keys() & names:
                raise refuse_name_clash(min(clashes))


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
