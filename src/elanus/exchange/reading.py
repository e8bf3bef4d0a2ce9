"""`elanus.read`: rows of a collection as batches of Arrow, however many there are, all at one moment in time.

Pages follow one another by primary key, as those of a query iterator do, and all name the timestamp that the server
gave for the first. A page is asked for while the one before it is used.
"""

from __future__ import annotations

import json
import warnings
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.errors import InvariantError
from elanus.base.limits import MIB
from elanus.exchange.client import MilvusServer, key_values, refuse
from elanus.exchange.columns import arrow_schema, record_batch
from elanus.model.requests import IncomingField
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import ConsistencyLevel
from elanus.wire.convert.decode_fields import decode_fields
from elanus.wire.proto import reader
from elanus.wire.proto.messages import messages

PAGE_BYTES: Final = 16 * MIB
PAGE_ROWS_MAX: Final = 16_384
"""The most that a query may ask for."""
FIRST_PAGE_ROWS: Final = 256
"""From which the size of a row is learned."""
_FIELDS, _SESSION_TIMESTAMP = 2, 5
_TOO_LARGE: Final = ("maxOutputSize", "RESOURCE_EXHAUSTED")
"""What is said of a page that is too large to be sent, by Milvus and by gRPC."""


class _Page(NamedTuple):
    fields: tuple[IncomingField, ...]
    row_count: int
    byte_count: int
    session_timestamp: int


class _Selection(NamedTuple):
    """Which rows are read, and the names of what is read of them."""

    filter: str
    partitions: tuple[str, ...]
    names: tuple[str, ...]


def read(
    client: Any,
    collection: str,
    *,
    filter: str = "",
    columns: Sequence[str] | None = None,
    partitions: Sequence[str] = (),
) -> pa.RecordBatchReader:
    """The rows that the filter selects, by ascending primary key, as a reader of Arrow: go through its batches, or take
    all with `read_all()` or `read_pandas()`. `client` is any `pymilvus.MilvusClient`; the collection has to be loaded.

    `columns`: names of fields, all that can be read where there are none. Undeclared fields stand in `$meta`, as JSON.
    The rows are those of the moment of this call: later ones are not seen, and those deleted since still are.

    Raises MilvusException, also while batches are read.
    """
    server = MilvusServer(client)
    schema, collection_id = server.describe(collection)
    chosen = _chosen(schema, columns)
    selection = _Selection(filter, tuple(partitions), tuple(columns or [field.name for field in chosen]))
    pages = _Pages(server, collection, collection_id, schema.primary, selection)
    pages.fix_moment()
    return pa.RecordBatchReader.from_batches(arrow_schema(chosen), _batches(pages, chosen))


def _chosen(schema: CollectionSchema, columns: Sequence[str] | None) -> tuple[FieldSchema, ...]:
    """The fields to be read. What has no field is in the dynamic one."""
    if columns is None:
        return tuple(field for field in schema.fields if not field.holds_terms)
    structs = {struct.name for struct in schema.structs}
    found: dict[str, FieldSchema] = {}
    for name in columns:
        one = schema.field(name) or (schema.dynamic if name not in structs else None)
        parts = schema.fields_of(name) if name in structs else (one,)
        for part in parts:
            if part is None:
                refuse(1100, f"field {name} not exist; the fields are {', '.join(f.name for f in schema.fields)}")
            found[part.name] = part
    return tuple(found.values())


def _batches(pages: _Pages, chosen: tuple[FieldSchema, ...]) -> Iterator[pa.RecordBatch]:
    with ThreadPoolExecutor(1, "elanus-read") as thread:
        following = thread.submit(pages.next)
        while (page := following.result()).row_count:
            following = thread.submit(pages.next)
            yield record_batch(chosen, page.fields)


class _Pages:
    """The pages of one reading."""

    def __init__(
        self, server: MilvusServer, collection: str, collection_id: int, key: FieldSchema, selection: _Selection
    ) -> None:
        self._server = server
        self._collection = collection
        self._key = key
        self._selection = selection
        self._params = {"iterator": "True", "reduce_stop_for_best": "True", "collection_id": collection_id}
        self._timestamp = 0
        self._last: int | str | None = None
        self._rows = FIRST_PAGE_ROWS

    def fix_moment(self) -> None:
        """Learn the moment of all pages. Not from the first of them: its shards answer at moments of their own."""
        self._timestamp = self._ask(1, ()).session_timestamp
        if not self._timestamp:
            warnings.warn("this server names no moment: what is written meanwhile may be read", stacklevel=3)

    def next(self) -> _Page:
        """The rows after those that were given; none at the end."""
        while True:
            try:
                page = self._ask(self._rows, self._selection.names)
                break
            except Exception as error:
                if self._rows == 1 or not any(words in str(error) for words in _TOO_LARGE):
                    raise
                self._rows //= 2
        if page.row_count:
            keys = pa.array(next(field.column.values for field in page.fields if field.name == self._key.name))
            if not pc.all(pc.less(keys[:-1], keys[1:]), min_count=0).as_py():
                refuse(InvariantError.code, "the server gives pages without order, so that rows would be missing")
            self._last = keys[-1].as_py()
            self._rows = max(1, min(PAGE_ROWS_MAX, PAGE_BYTES * page.row_count // page.byte_count))
        return page

    def _ask(self, limit: int, names: Sequence[str]) -> _Page:
        request = messages().QueryRequest(
            collection_name=self._collection,
            expr=self._selection.filter,
            output_fields=names,
            partition_names=self._selection.partitions,
            query_params=key_values({**self._params, "limit": limit}),
            guarantee_timestamp=self._timestamp,
            use_default_consistency=bool(self._timestamp),
            consistency_level=int(ConsistencyLevel.STRONG),
        )
        if self._last is not None:
            # JSON's texts are the filter language's, too.
            after = f"{self._key.name} > {json.dumps(self._last, ensure_ascii=False)}"
            request.expr = f"({request.expr}) and {after}" if request.expr else after
        return _page(self._server.call("Query", request.SerializeToString()))


def _page(reply: bytes) -> _Page:
    found = reader.entries(reply, 0, len(reply))
    fields = [
        one for entry in found if entry.number == _FIELDS for one in decode_fields(reply, entry.value, entry.stop)
    ]
    timestamp = next((entry.value for entry in found if entry.number == _SESSION_TIMESTAMP), 0)
    return _Page(tuple(fields), len(fields[0].column) if fields else 0, len(reply), timestamp)
