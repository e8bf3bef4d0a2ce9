"""What an exported Parquet file says about its collection, so that an import can keep its keys and embeddings."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from elanus.exchange.stored_state import single_input_embeddings
from elanus.functions.parameters import lowercase_keys
from elanus.model.schema import CollectionSchema, FunctionSchema
from elanus.rows.parquet import open_parquet
from elanus.text.splitting import Utf8

METADATA_KEY: Final = "elanus.export"


class ExportOrigin(msgspec.Struct, frozen=True):
    """`embeddings` has an `EmbeddingDigest` for each column that a model has computed."""

    embeddings: dict[str, str] = {}
    automatic_key: str | None = None
    """The primary key's name if it was automatic, and otherwise empty. None in an export of an earlier release."""


class EmbeddingDigest:
    """A hash of a function and of all its input texts. Tools keep a file's metadata even when they edit its texts."""

    def __init__(self, function: FunctionSchema) -> None:
        (self.input_name,) = function.input_field_names
        parameters = msgspec.json.encode(dict(lowercase_keys(function.params)), order="sorted")
        self._lengths = hashlib.sha256(parameters)
        self._bytes = hashlib.sha256()

    def update(self, texts: pa.Array) -> None:
        """Add the next rows. The result does not depend on the sizes of the batches."""
        texts = texts.cast(pa.large_string()).fill_null("")
        self._lengths.update(pc.binary_length(texts).to_numpy().astype("<i8").tobytes())
        self._bytes.update(Utf8.of(texts).data.tobytes())

    def hexdigest(self) -> str:
        return hashlib.sha256(self._lengths.digest() + self._bytes.digest()).hexdigest()


def start_digests(schema: CollectionSchema, columns: Sequence[str]) -> dict[str, EmbeddingDigest]:
    """Return a digest for each embedding that is among the columns together with its text."""
    return {
        name: EmbeddingDigest(function)
        for name, function in single_input_embeddings(schema).items()
        if {name, *function.input_field_names} <= set(columns)
    }


def encode_origin(digests: dict[str, EmbeddingDigest], automatic_key: str) -> dict[str, str]:
    """Return the key-value metadata of an export."""
    origin = ExportOrigin({name: digest.hexdigest() for name, digest in digests.items()}, automatic_key)
    return {METADATA_KEY: msgspec.json.encode(origin).decode()}


def read_origin(path: str) -> ExportOrigin | None:
    """Return what a Parquet file says, or None if `elanus export` has not written it."""
    with open_parquet(path) as file:
        encoded = (file.metadata.metadata or {}).get(METADATA_KEY.encode())
    return None if encoded is None else msgspec.json.decode(encoded, type=ExportOrigin)


def matching_embeddings(
    origin: ExportOrigin, chunks: Iterable[Mapping[str, pa.Array]], schema: CollectionSchema
) -> set[str]:
    """Return the columns of an export that this collection's functions would compute from its texts."""
    digests = {name: EmbeddingDigest(function) for name, function in single_input_embeddings(schema).items()}
    digests = {name: digest for name, digest in digests.items() if name in origin.embeddings}
    for columns in chunks if digests else ():
        for name, digest in list(digests.items()):
            if {name, digest.input_name} <= columns.keys():
                digest.update(columns[digest.input_name])
            else:
                del digests[name]
    return {name for name, digest in digests.items() if digest.hexdigest() == origin.embeddings[name]}
