"""Compares the keys of a table with a collection's, and deletes the rows that the table lacks.

Memory follows the table, not the collection. Filters hold their keys as literals, which every Milvus takes.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.ipc

from elanus.base.errors import ElanusError
from elanus.base.limits import GIB
from elanus.exchange.batches import split_chunks
from elanus.exchange.client import MilvusServer, call_errors, describe_error
from elanus.exchange.columns import record_batch
from elanus.exchange.notes import Advice, Note, Option
from elanus.exchange.reading import decode_page, read_newest
from elanus.exchange.reporter import Progress
from elanus.model.passages import has_passages
from elanus.model.properties import ROW_SECURITY_PROPERTY, is_enabled
from elanus.model.requests import ALL_PARTITIONS_PARAMETER, IncomingField
from elanus.model.schema import DEFAULT_PARTITION, CollectionSchema
from elanus.model.types import ConsistencyLevel
from elanus.wire.proto.messages import messages

KEYS_PER_REQUEST_MAX: Final = 10_000
QUERY_ATTEMPTS_MAX: Final = 8
"""About a second. An import does without these queries, so it does not wait long for a rate limit."""
COMPARED_KEYS_MIN: Final = 65_536
DELETE_OTHERS: Final = Option("delete_others", True)


class StoredRows:
    """Strong reads of a collection by key. Each raises the server's refusal, also if a partition is not loaded."""

    def __init__(self, client: Any, schema: CollectionSchema, row_security: Mapping[str, Any]) -> None:
        self._server = MilvusServer(client, QUERY_ATTEMPTS_MAX)
        self._schema = schema
        self._row_security = row_security

    def count(self, keys: pa.Array | None = None) -> int:
        """Return the number of rows, or of those that have one of these distinct keys."""
        conditions = [""] if keys is None else list_key_conditions(self._schema, keys, KEYS_PER_REQUEST_MAX)
        return sum(int(self.query(condition, ["count(*)"])[0].column.values[0]) for condition in conditions)

    def count_keys(self, keys: pa.Array) -> int:
        """Return how many of these distinct keys are stored. Inserts may have stored one several times."""
        name = self._schema.primary.name
        return sum(len(pc.unique(batch[name])) for batch in self.fetch(keys, [name]))

    def fetch(self, keys: pa.Array, names: Sequence[str]) -> Iterator[pa.RecordBatch]:
        """Yield these fields of the rows that have one of the keys."""
        fields = [field for field in self._schema.fields if field.name in names]
        for condition in list_key_conditions(self._schema, keys, KEYS_PER_REQUEST_MAX):
            columns = self.query(condition, names)
            if columns and len(columns[0].column):
                yield record_batch(fields, columns)

    def query(self, condition: str, names: Sequence[str], partitions: Sequence[str] = ()) -> Sequence[IncomingField]:
        """Return these fields of the matching rows, in the `partitions` or else in all."""
        request = messages().QueryRequest(
            collection_name=self._schema.name,
            expr=condition,
            output_fields=names,
            partition_names=partitions,
            consistency_level=int(ConsistencyLevel.STRONG),
            **self._row_security,
        )
        if not partitions:
            request.query_params.add(key=ALL_PARTITIONS_PARAMETER, value="True")
        return decode_page(self._server.call("Query", request.SerializeToString()))


def list_key_conditions(schema: CollectionSchema, keys: pa.Array, keys_max: int) -> Iterator[str]:
    """Yield filters that together match these keys."""
    for start in range(0, len(keys), keys_max):
        literals = json.dumps(keys.slice(start, keys_max).to_pylist(), ensure_ascii=False)
        yield f"{schema.primary.name} in {literals}"


def refuse_deletion(*reason: str | Option | Advice) -> ElanusError:
    """Return the error that refuses `delete_others`."""
    return ElanusError(Note(DELETE_OTHERS, " is refused, since ", *reason, ". Nothing was written"))


def check_deletion(client: Any, schema: CollectionSchema, row_security: Mapping[str, Any]) -> None:
    """Raise ElanusError if a table cannot stand for all rows of the collection."""
    if has_passages(schema):
        raise refuse_deletion(f"{schema.name} holds the passages of documents")
    is_secured = is_enabled(client.describe_collection(schema.name).get("properties", {}), ROW_SECURITY_PROPERTY)
    if row_security.get("rls_principal") or (is_secured and not row_security.get("skip_rls")):
        raise refuse_deletion("row policies may hide some rows; pass ", Option("skip_rls", True))
    if schema.partition_key is None:
        try:
            named = set(client.list_partitions(schema.name)) - {DEFAULT_PARTITION}
        except call_errors() as error:
            raise refuse_deletion(
                f"the partitions of {schema.name} cannot be listed: {describe_error(error)}"
            ) from error
        if named:
            raise refuse_deletion(
                f"{schema.name} has the partition {min(named)}, and an import fills only the default one"
            )


class OtherRows:
    """The keys that a collection had at one timestamp, and that a table lacks. They wait in a temporary file."""

    def __init__(self, schema: CollectionSchema, row_security: Mapping[str, Any]) -> None:
        self._schema = schema
        self._row_security = row_security
        self._file = tempfile.TemporaryFile()  # noqa: SIM115 - `close` closes it
        self.count = 0
        self.shared_count = 0
        """The number of stored keys that the table has too."""
        self.stored_count = 0

    def close(self) -> None:
        self._file.close()

    def find(self, client: Any, keys: pa.Array) -> None:
        """Read all stored keys, and keep those that are not among these. Raises the server's refusal."""
        name = self._schema.primary.name
        stored = read_newest(client, self._schema.name, columns=[name], **self._row_security)
        # Each comparison hashes the table's keys, so it takes at least as many stored ones.
        blocks = split_chunks(stored, needed_bytes=GIB, rows_max=max(COMPARED_KEYS_MIN, len(keys)))
        with pa.ipc.new_stream(self._file, stored.schema) as spool:
            for block in blocks:
                others = block.filter(pc.invert(pc.is_in(block[name], keys.cast(block[name].type))))
                self.stored_count += block.num_rows
                self.shared_count += block.num_rows - others.num_rows
                spool.write_batch(others)
                self.count += others.num_rows

    def probe(self, server: MilvusServer) -> None:
        """Delete no row, to learn whether the user may delete. Raises the server's refusal."""
        self._delete(server, f"{self._schema.primary.name} in []")

    def delete(self, server: MilvusServer, progress: Progress) -> None:
        """Delete the rows that have these keys. Raises the server's refusal."""
        if not self.count:
            return
        self._file.seek(0)
        deleted_count = 0
        for block in pa.ipc.open_stream(self._file):
            for condition in list_key_conditions(self._schema, block[0], KEYS_PER_REQUEST_MAX):
                server.remember_write(self._schema.name, self._delete(server, condition))
            deleted_count += block.num_rows
            progress(deleted_count)

    def _delete(self, server: MilvusServer, condition: str) -> int:
        request = messages().DeleteRequest(collection_name=self._schema.name, expr=condition, **self._row_security)
        reply = server.call("Delete", request.SerializeToString())
        return int(messages().methods["Delete"].response.FromString(reply).timestamp)
