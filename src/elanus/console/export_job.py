"""The job that writes pages of rows as a Parquet, JSON Lines or CSV file."""

from __future__ import annotations

from pathlib import Path

import pyarrow as pa

from elanus.base.limits import MIB, RESPONSE_BYTES_MAX
from elanus.console import worker
from elanus.exchange.columns import arrow_schema, record_batch
from elanus.exchange.exporting import export
from elanus.exchange.reading import chosen_fields
from elanus.model.errors import RequestError
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.nodes.protocols.codec import decode


class ExportJob:
    """One export. The route calls `begin`, then `add_page` for each page, then `finish`."""

    def __init__(self, scratch: Path) -> None:
        self._scratch = scratch
        self._schema = CollectionSchema(name="", fields=())
        self._fields: tuple[FieldSchema, ...] = ()
        self._batches: list[pa.RecordBatch] = []

    def begin(self, schema: bytes, names: list[str]) -> list[str]:
        """Return the output fields to query for these names (none: all). Raises RequestError for an unknown name."""
        self._schema = decode(schema, CollectionSchema)
        self._fields = chosen_fields(self._schema, names or None)
        return names or [field.name for field in self._fields]

    def add_page(self, page: bytes) -> None:
        """Keep the rows of a `QueryReply`."""
        self._batches.append(record_batch(self._fields, worker.decode_page(page)))

    def finish(self, extension: str) -> bytes:
        """Return the file. Raises RequestError if it is too large for a response."""
        path = self._scratch / f"export.{extension}"
        reader = pa.RecordBatchReader.from_batches(arrow_schema(self._fields), self._batches)
        export(reader, self._schema, str(path), lambda _: None)
        if path.stat().st_size > RESPONSE_BYTES_MAX:
            raise RequestError(
                f"the file has more than {RESPONSE_BYTES_MAX // MIB} MiB: export it as Parquet, or use `elanus export`"
            )
        self._batches = []
        return path.read_bytes()


def main() -> None:
    """Run the job in this process."""
    worker.serve(ExportJob)
