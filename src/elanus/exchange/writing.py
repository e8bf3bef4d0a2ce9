"""`elanus.write`: writes a table from any dataframe library to a collection, column by column."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.array_types import Ints64
from elanus.base.errors import ElanusError
from elanus.base.limits import MIB
from elanus.exchange.batches import batches_of, split_chunks
from elanus.exchange.client import MilvusServer, refuse
from elanus.model.columns import Column, concatenate, to_arrow
from elanus.model.requests import IncomingField, OutgoingField
from elanus.model.schema import CollectionSchema
from elanus.model.schema_limits import HIGHEST_LIMITS
from elanus.model.types import DataType
from elanus.rows.engine_types import unwrap_scalars
from elanus.rows.from_arrow import table_columns
from elanus.rows.integer_times import TimeColumns
from elanus.rows.validate_column import validate_column_values
from elanus.wire.convert.encode_fields import encode_fields
from elanus.wire.proto import reader, writer
from elanus.wire.proto.messages import messages
from elanus.wire.proto.own_options import ON

REQUEST_BYTES: Final = 4 * MIB
REQUEST_ROWS_MAX: Final = 16_384
INSERTS_IN_FLIGHT_MAX: Final = 3
HELD_BYTES_MAX: Final = 512 * MIB
"""How far a table is read ahead while all integers of a time column fall in 1970. Then they are refused."""
_SENT_AS_TEXT: Final = (DataType.TIMESTAMPTZ, DataType.GEOMETRY)
"""Types that the server parses itself; timestamps need the collection's time zone."""
_BASE, _FIELDS, _ROW_COUNT = 1, 5, 7
_KEYS, _TIMESTAMP = 2, 9
_ALIGNMENT: Final = 4
_FILLERS: Final = (b"", writer.integer(2, 1 << 21), writer.integer(2, 1), writer.integer(2, 1 << 7))
"""Padding: encodings of the unused message id, indexed by their length modulo `_ALIGNMENT`."""


class Written(NamedTuple):
    """The result of `write`. `keys` are the auto-generated primary keys in row order, or None without auto id."""

    row_count: int
    keys: pa.Array | None


class _Request(NamedTuple):
    """The call for rows [start, stop) of the table: its encoded request, or the error that prevents sending it."""

    start: int
    stop: int
    data: bytes | ElanusError


class RequestHead(NamedTuple):
    """The encoded prefix of every request: its `base`, and the names of collection, partition and principal."""

    kind: bytes
    names: bytes

    def before(self, parts: Sequence[writer.Part]) -> bytes:
        """Return the prefix, padded so that the largest part (usually the vectors) is 4-byte aligned.

        The server can use aligned numbers in place, but must copy misaligned ones.
        """
        sizes = list(map(len, parts))
        offset = sum(sizes[: sizes.index(max(sizes))]) + len(writer.chunk(_BASE, self.kind)) + len(self.names)
        return writer.chunk(_BASE, self.kind + _FILLERS[-offset % _ALIGNMENT]) + self.names


class _Response(NamedTuple):
    keys: Column | None
    timestamp: int


def write(
    client: Any,
    collection: str,
    table: Any,
    *,
    partition: str = "",
    upsert: bool = False,
    rls_principal: str = "",
    skip_rls: bool = False,
) -> Written:
    """Insert the rows of a table into a collection. `client` is any `pymilvus.MilvusClient`.

    `table` is a pandas or Polars DataFrame, an Arrow table, batch or reader, a dictionary of columns, or an iterator of
    those, which may be larger than memory. Each column goes to the field with its name, or else to the dynamic field.
    Vectors are lists of numbers or the rows of a matrix. `upsert` replaces rows with the same keys; if a key occurs
    several times in the table, the last row wins. A collection with row-level security needs `rls_principal` or
    `skip_rls`.

    Raises MilvusException, which names the failed rows. The rows before them are written.
    """
    fields = {"partition_name": partition, "rls_principal": rls_principal, "skip_rls": skip_rls}
    return write_table(client, collection, table, fields, upsert=upsert)


def write_table(
    client: Any,
    collection: str,
    table: Any,
    fields: Mapping[str, Any],
    *,
    upsert: bool,
    options: Sequence[str] = (),
    server: MilvusServer | None = None,
) -> Written:
    """Do as `write`, in requests that have these further `fields` of the message, and these of `own_options`."""
    server = server or MilvusServer(client)
    schema, _ = server.describe(collection)
    method = "Upsert" if upsert else "Insert"
    keys: list[Column] = []
    row_count = timestamp = 0

    def send(request: _Request) -> _Response:
        if isinstance(request.data, ElanusError):
            raise request.data
        return _read_response(server.call(method, request.data, is_idempotent=upsert))

    # The later of two rows with one key must win, so upserts are serial; the next one is encoded meanwhile.
    requests = _requests(schema, table, {"collection_name": collection, **fields}, upsert=upsert, options=options)
    for request, response in _send_all(requests, send, 1 if upsert else INSERTS_IN_FLIGHT_MAX):
        row_count = request.stop
        timestamp = max(timestamp, response.timestamp)
        if schema.primary.auto_id and response.keys is not None:
            keys.append(response.keys)
    if row_count:
        server.remember_write(collection, timestamp)
    return Written(row_count, to_arrow(concatenate(keys)) if keys else None)


def write_batch(
    server: MilvusServer,
    schema: CollectionSchema,
    rows: pa.RecordBatch,
    fields: Mapping[str, Any],
    *,
    upsert: bool,
    options: Sequence[str] = (),
) -> Written:
    """Write rows in exactly one request, which has these `fields` of the message. Raises the server's own error."""
    method = "Upsert" if upsert else "Insert"
    request = _encode(schema, rows, _build_head(method, fields, options))
    response = _read_response(server.call(method, request, is_idempotent=upsert))
    server.remember_write(fields["collection_name"], response.timestamp)
    keys = response.keys if schema.primary.auto_id else None
    return Written(rows.num_rows, None if keys is None else to_arrow(keys))


def _build_head(method: str, fields: Mapping[str, Any], options: Sequence[str]) -> RequestHead:
    names = getattr(messages(), f"{method}Request")(**fields).SerializeToString()
    base = messages().MsgBase(msg_type=method, properties=dict.fromkeys(options, ON))
    return RequestHead(base.SerializeToString(), names)


def _send_all(
    requests: Iterable[_Request], send: Callable[[_Request], _Response], under_way_max: int
) -> Iterator[tuple[_Request, _Response]]:
    """Send the requests concurrently and yield each with its result, in order. Stop after the first failure."""
    under_way: deque[tuple[_Request, Future[_Response]]] = deque()
    with ThreadPoolExecutor(under_way_max, "elanus-write") as threads:
        for request in requests:
            under_way.append((request, threads.submit(send, request)))
            if len(under_way) > under_way_max:
                yield _first_of(under_way)
        while under_way:
            yield _first_of(under_way)


def _first_of(under_way: deque[tuple[_Request, Future[_Response]]]) -> tuple[_Request, _Response]:
    """Wait for the oldest request. If it failed, raise a MilvusException that says which rows were written."""
    request, future = under_way.popleft()
    try:
        return request, future.result()
    except Exception as error:
        if not hasattr(error, "code") or not hasattr(error, "message"):
            raise
        later = sum(one.stop - one.start for one, sent in under_way if sent.exception() is None)
        written = f"{request.start} rows before them" + (f" and {later} after them" if later else "")
        refuse(error.code, f"rows {request.start} to {request.stop - 1}: {error.message} ({written} are written)")


def write_requests(schema: CollectionSchema, table: Any, *, upsert: bool, options: Sequence[str]) -> Iterator[bytes]:
    """Yield the Insert or Upsert messages that `write` would send. Raises ElanusError at an invalid row."""
    for request in _requests(schema, table, {"collection_name": schema.name}, upsert=upsert, options=options):
        if isinstance(request.data, ElanusError):
            raise request.data
        yield request.data


def _requests(
    schema: CollectionSchema, table: Any, fields: Mapping[str, Any], *, upsert: bool, options: Sequence[str] = ()
) -> Iterator[_Request]:
    """Yield the table in requests that also have these `fields` of the message."""
    head = _build_head("Upsert" if upsert else "Insert", fields, options)
    start = 0
    chunks = split_chunks(batches_of(table, schema), needed_bytes=REQUEST_BYTES, rows_max=REQUEST_ROWS_MAX)
    times = TimeColumns(schema)
    for chunk in _hold_doubtful(chunks, times):
        stop = start + chunk.num_rows
        try:
            times.check()
            rows = last_of_each(chunk, schema.primary.name) if upsert else chunk
            yield _Request(start, stop, _encode(schema, rows, head))
        except ElanusError as error:
            yield _Request(start, stop, error)
            return
        start = stop


def _hold_doubtful(chunks: Iterable[pa.RecordBatch], times: TimeColumns) -> Iterator[pa.RecordBatch]:
    """Show the chunks to `times`, and yield them only once later ones can no longer change its verdict on them."""
    held: list[pa.RecordBatch] = []
    held_bytes = 0
    for chunk in chunks:
        times.see(chunk)
        held.append(chunk)
        held_bytes += chunk.nbytes
        if not times.are_doubtful or held_bytes > HELD_BYTES_MAX:
            yield from held
            held, held_bytes = [], 0
    yield from held


def last_of_each(chunk: pa.RecordBatch, key: str) -> pa.RecordBatch:
    """Keep only the last row of each key, because Milvus rejects duplicate keys in an upsert."""
    if key not in chunk.schema.names:
        return chunk
    positions = find_last_of_each(chunk[key])
    return chunk if len(positions) == chunk.num_rows else chunk.take(pa.array(positions))


def find_last_of_each(keys: pa.Array) -> Ints64:
    """Return the position of each key's last occurrence, in ascending order."""
    numbers = np.asarray(pc.fill_null(pc.dictionary_encode(unwrap_scalars(keys)).indices, -1))
    _, from_end = np.unique(numbers[::-1], return_index=True)
    return np.sort(len(numbers) - 1 - from_end)


def _encode(schema: CollectionSchema, chunk: pa.RecordBatch, head: RequestHead) -> bytes:
    parts: list[writer.Part] = []
    columns = [_outgoing(schema, one) for one in table_columns(schema, chunk)]
    for field in encode_fields(columns, omits_nulls=True):
        parts += writer.wrap(_FIELDS, field)
    parts.append(writer.integer(_ROW_COUNT, chunk.num_rows))
    return b"".join((head.before(parts), *parts))


def _outgoing(schema: CollectionSchema, sent: IncomingField) -> OutgoingField:
    """Validate a column as the server would, so that errors are found before it is sent."""
    field = schema.dynamic if sent.is_dynamic else schema.field(sent.name)
    assert field is not None
    column = sent.column
    if column.valid is not None and not field.nullable and field.default is None and not field.holds_embeddings:
        if not column.valid.all():
            row = int(np.argmin(column.valid))
            raise ElanusError(f"field {field.name} takes no nulls, and row {row} of these is null")
        column = Column(column.values)
    if field.data_type not in _SENT_AS_TEXT:
        column = validate_column_values(field, column, limits=HIGHEST_LIMITS)
    return OutgoingField(field, column)


def _read_response(reply: bytes) -> _Response:
    found = {entry.number: entry for entry in reader.entries(reply, 0, len(reply))}
    timestamp = found[_TIMESTAMP].value if _TIMESTAMP in found else 0
    return _Response(_keys(reply, found.get(_KEYS)), timestamp)


def _keys(reply: bytes, entry: reader.Entry | None) -> Column | None:
    if entry is None or entry.value == entry.stop:
        return None
    (kind,) = reader.entries(reply, entry.value, entry.stop)
    if kind.number == 1:
        return Column(reader.varints(reply, *reader.payload(reply, kind.value, kind.stop)))
    texts = messages().StringArray.FromString(reply[kind.value : kind.stop])
    return Column(pa.array(list(texts.data), pa.large_string()))
