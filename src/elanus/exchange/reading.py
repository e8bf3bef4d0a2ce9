"""`elanus.read`: streams any number of a collection's rows as Arrow batches, all at one read timestamp.

Like a query iterator, it pages by primary key, and every page uses the timestamp that the server returned at the start.
The next page is prefetched while the current one is consumed.
"""

from __future__ import annotations

import json
import time
import warnings
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from typing import Any, Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.errors import InvariantError
from elanus.base.limits import MIB
from elanus.exchange.client import MilvusServer, key_values, refuse
from elanus.exchange.columns import arrow_schema, record_batch
from elanus.model.errors import RequestError, UnsupportedError
from elanus.model.history import AS_OF_PARAMETER, format_as_of, format_time, parse_time, timestamp_as_of
from elanus.model.requests import ALL_PARTITIONS_PARAMETER, IncomingField
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import ConsistencyLevel
from elanus.wire.convert.decode_fields import decode_fields
from elanus.wire.proto import reader
from elanus.wire.proto.messages import messages

PAGE_BYTES: Final = 16 * MIB
PAGE_ROWS_MAX: Final = 16_384
"""Milvus's limit on the rows of one query."""
FIRST_PAGE_ROWS: Final = 256
"""Size of the first page, from which the row size is estimated."""
_FIELDS, _SESSION_TIMESTAMP = 2, 5
_TOO_LARGE: Final = ("maxOutputSize", "RESOURCE_EXHAUSTED")
"""Fragments of Milvus's and gRPC's errors for an oversized page."""


class _Page(NamedTuple):
    fields: tuple[IncomingField, ...]
    row_count: int
    byte_count: int
    session_timestamp: int


class _Selection(NamedTuple):
    """The rows and output fields of a read."""

    filter: str
    partitions: tuple[str, ...]
    names: tuple[str, ...]
    rls_principal: str = ""
    skip_rls: bool = False


def read(
    client: Any,
    collection: str,
    *,
    filter: str = "",
    columns: Sequence[str] | None = None,
    partitions: Sequence[str] = (),
    as_of: datetime | str | float | None = None,
    rls_principal: str = "",
    skip_rls: bool = False,
) -> pa.RecordBatchReader:
    """Return an Arrow reader over the rows that match the filter, in ascending primary key order.

    Iterate over its batches, or call `read_all()` or `read_pandas()`. `client` is any `pymilvus.MilvusClient`, and the
    `partitions` (default: all) must be loaded. `columns` are field names; the default is all readable fields. Dynamic
    fields are JSON in `$meta`. A collection with row-level security needs `rls_principal` or `skip_rls`.

    The result is a snapshot as of this call: later inserts are not included, and rows deleted later still are. With
    `as_of`, it is the snapshot of that earlier time within the collection's history: a `datetime`, an ISO 8601 string
    (both local time if they have no offset), Unix seconds, or a duration before now such as "10m".
    Raises MilvusException, also while batches are read.
    """
    server = MilvusServer(client)
    schema, collection_id = server.describe(collection)
    try:
        chosen = chosen_fields(schema, columns)
    except RequestError as error:
        refuse(error.code, error.message)
    names = tuple(columns or [field.name for field in chosen])
    selection = _Selection(filter, tuple(partitions), names, rls_principal, skip_rls)
    pages = _Pages(server, collection, collection_id, schema.primary, selection)
    if as_of is None:
        pages.pin_timestamp()
    else:
        pages.pin_time(_time_ms(as_of))
    return pa.RecordBatchReader.from_batches(arrow_schema(chosen), _batches(pages, chosen))


def _time_ms(as_of: datetime | str | float) -> int:
    try:
        return parse_time(format_as_of(as_of), round(1000 * time.time()))
    except RequestError as error:
        refuse(error.code, error.message)


def chosen_fields(schema: CollectionSchema, columns: Sequence[str] | None) -> tuple[FieldSchema, ...]:
    """Return the fields to read. A name that is not in the schema selects the dynamic field.

    Raises RequestError for such a name if there is none.
    """
    if columns is None:
        return tuple(field for field in schema.fields if not field.holds_terms)
    structs = {struct.name for struct in schema.structs}
    found: dict[str, FieldSchema] = {}
    for name in columns:
        one = schema.field(name) or (schema.dynamic if name not in structs else None)
        parts = schema.fields_of(name) if name in structs else (one,)
        for part in parts:
            if part is None:
                raise RequestError(f"field {name} not exist; the fields are {', '.join(f.name for f in schema.fields)}")
            found[part.name] = part
    return tuple(found.values())


def _batches(pages: _Pages, chosen: tuple[FieldSchema, ...]) -> Iterator[pa.RecordBatch]:
    with ThreadPoolExecutor(1, "elanus-read") as thread:
        following = thread.submit(pages.next)
        while (page := following.result()).row_count:
            following = thread.submit(pages.next)
            yield record_batch(chosen, page.fields)


class _Pages:
    """The pagination state of one read."""

    def __init__(
        self, server: MilvusServer, collection: str, collection_id: int, key: FieldSchema, selection: _Selection
    ) -> None:
        self._server = server
        self._collection = collection
        self._key = key
        self._selection = selection
        self._params = {"iterator": "True", "reduce_stop_for_best": "True", "collection_id": collection_id}
        if not selection.partitions:
            self._params[ALL_PARTITIONS_PARAMETER] = "True"
        self._timestamp = 0
        self._last: int | str | None = None
        self._rows = FIRST_PAGE_ROWS

    def pin_timestamp(self) -> None:
        """Get the read timestamp for all pages with a separate query.

        The first page cannot supply it, because its shards would each read at their own timestamp.
        """
        self._timestamp = self._fetch_page(1, ()).session_timestamp
        if not self._timestamp:
            warnings.warn("this server returned no read timestamp, so concurrent writes may be included", stacklevel=3)

    def pin_time(self, time_ms: int) -> None:
        """Have the server check that it retains the state as of this time, and use its timestamp for all pages."""
        self._timestamp = self._fetch_page(1, (), {AS_OF_PARAMETER: format_time(time_ms)}).session_timestamp
        if self._timestamp != timestamp_as_of(time_ms):
            refuse(UnsupportedError.code, "this server cannot read a collection as of an earlier time")

    def next(self) -> _Page:
        """Return the next page, which is empty at the end."""
        while True:
            try:
                page = self._fetch_page(self._rows, self._selection.names)
                break
            except Exception as error:
                if self._rows == 1 or not any(words in str(error) for words in _TOO_LARGE):
                    raise
                self._rows //= 2
        if page.row_count:
            keys = pa.array(next(field.column.values for field in page.fields if field.name == self._key.name))
            if not pc.all(pc.less(keys[:-1], keys[1:]), min_count=0).as_py():
                refuse(
                    InvariantError.code,
                    "the server returned a page that is not sorted by primary key, so rows would be missing",
                )
            self._last = keys[-1].as_py()
            self._rows = max(1, min(PAGE_ROWS_MAX, PAGE_BYTES * page.row_count // page.byte_count))
        return page

    def _fetch_page(self, limit: int, names: Sequence[str], params: Mapping[str, str] | None = None) -> _Page:
        request = messages().QueryRequest(
            collection_name=self._collection,
            expr=self._selection.filter,
            output_fields=names,
            partition_names=self._selection.partitions,
            rls_principal=self._selection.rls_principal,
            skip_rls=self._selection.skip_rls,
            query_params=key_values({**self._params, **(params or {}), "limit": limit}),
            guarantee_timestamp=self._timestamp,
            use_default_consistency=bool(self._timestamp),
            consistency_level=int(ConsistencyLevel.STRONG),
        )
        if self._last is not None:
            # JSON string literals are also valid in filters.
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
