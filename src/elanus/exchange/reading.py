"""`elanus.read`: streams any number of a collection's rows as Arrow batches, all at one read timestamp.

Like a query iterator, it pages by primary key, and every page uses the timestamp that the server returned at the start.
The next page is prefetched while the current one is consumed.

A query returns one row of each key, although partitions, and tenants under a partition key, may share keys. So each
page is compared with the count of its range of keys. Where rows hide each other, each partition is read in turn.
Under a partition key they are either tenants' rows, or versions of a row whose value has changed, so the read fails.

`elanus.splits` divides such a read into ranges of keys, which other processes can read in parallel. Their bounds are
quantiles of a sample, so they do not depend on the segments.
"""

from __future__ import annotations

import json
import secrets
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from itertools import chain, pairwise, zip_longest
from typing import Any, Final, NamedTuple, Self, SupportsIndex

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.errors import InvariantError
from elanus.base.limits import MIB
from elanus.exchange.client import MilvusServer, call_errors, describe_error, key_values, refuse
from elanus.exchange.columns import arrow_schema, record_batch
from elanus.model.durations import parse_duration_ms
from elanus.model.errors import BadParameterError, RequestError, UnsupportedError
from elanus.model.history import (
    AS_OF_PARAMETER,
    HOLD_PARAMETER,
    LEASE_MS_MAX,
    LEASE_PARAMETER,
    RELEASE_PARAMETER,
    derive_hold_id,
    format_as_of,
    format_time,
    parse_time,
    timestamp_as_of,
)
from elanus.model.properties import UNIQUE_KEYS_PROPERTY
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
SPLITS_MAX: Final = 4096
SAMPLE_KEYS_PER_SPLIT: Final = 64
"""With so many, fewer than one split in a billion has twice the mean number of rows."""
SAMPLE_KEYS_MIN: Final = 4096
SAMPLE_SHARE_MIN: Final = 1e-9
"""`random_sample` refuses shares that are much smaller."""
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
    rls_principal: str
    skip_rls: bool


@dataclass(frozen=True, kw_only=True)
class Split:
    """The rows of a collection at one timestamp that have `after` < key <= `through`. None is no bound."""

    collection: str
    collection_id: int
    timestamp: int
    filter: str = ""
    partitions: tuple[str, ...] = ()
    after: int | str | None = None
    through: int | str | None = None
    lease_ms: int = 0
    hold_id: str = ""
    """Lets a reader renew the splits' hold on the timestamp, but not give it back."""


class Splits(list[Split]):
    """The list that `elanus.splits` returns. Its copies and pickles are plain lists, which cannot be closed."""

    def __init__(self, splits: Iterable[Split], release: Callable[[], None]) -> None:
        super().__init__(splits)
        self._release = release

    def close(self) -> None:
        """Give back the hold on the timestamp, so that dead rows can be purged. Raises MilvusException."""
        self._release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.close()
        except call_errors() as error:  # The rows have been read, and the hold lapses by itself.
            warnings.warn(f"the splits' lease could not be given back: {error}", stacklevel=2)

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[type[list[Split]], tuple[list[Split]]]:
        return list, (list(self),)


def splits(
    client: Any,
    collection: str,
    count: int,
    *,
    filter: str = "",
    partitions: Sequence[str] = (),
    as_of: datetime | str | float | None = None,
    keep_for: timedelta | str | float = 0,
    rls_principal: str = "",
    skip_rls: bool = False,
) -> Splits:
    """Divide the present state of a collection into `count` ranges of keys of similar size, for `elanus.read`.

    The splits are small, can be pickled, and hold no rights: each reader needs its own. There are fewer if there are
    fewer rows. They share a lease, which any page renews. It lapses after the retention period, and at least five
    minutes, without a page. For workers that start later, pass `keep_for`: seconds, a `timedelta` or a duration such as
    "2h", up to a day. When all are read, call the list's `close()`, or use it in a `with` statement, to give the lease
    back; reading or closing a single split ends nothing. The other arguments are those of `elanus.read`.
    Raises MilvusException.
    """
    if not 1 <= count <= SPLITS_MAX:
        refuse(BadParameterError.code, f"the number of splits must be from 1 to {SPLITS_MAX}, not {count}")
    lease_ms = _lease_ms(keep_for)
    server = MilvusServer(client)
    schema, collection_id = server.describe(collection)
    selection = _Selection(filter, tuple(partitions), (schema.primary.name,), rls_principal, skip_rls)
    pages = _Pages(server, collection, collection_id, schema.primary, selection)
    secret = secrets.token_hex()
    hold_id, release = derive_hold_id(secret), partial(pages.release_hold, secret)
    with ExitStack() as on_failure:
        on_failure.callback(_release_quietly, release)
        timestamp = pages.take_lease(lease_ms, hold_id, None if as_of is None else _time_ms(as_of))
        keys = pages.sample_keys(max(SAMPLE_KEYS_MIN, SAMPLE_KEYS_PER_SPLIT * count))
        on_failure.pop_all()
    ends = sorted({len(keys) * number // count for number in range(1, count)} - {0})
    bounds = [None, *(keys[end - 1].as_py() for end in ends), None]
    whole = Split(
        collection=collection,
        collection_id=collection_id,
        timestamp=timestamp,
        filter=filter,
        partitions=tuple(partitions),
        lease_ms=lease_ms,
        hold_id=hold_id,
    )
    return Splits((replace(whole, after=after, through=through) for after, through in pairwise(bounds)), release)


def _release_quietly(release: Callable[[], None]) -> None:
    with suppress(*call_errors()):  # The caller is about to get the error that matters.
        release()


def _lease_ms(keep_for: timedelta | str | float) -> int:
    if isinstance(keep_for, timedelta):
        keep_for = keep_for.total_seconds()
    lease_ms = parse_duration_ms(keep_for) if isinstance(keep_for, str) else 1000 * keep_for
    if lease_ms is None or not 0 <= lease_ms <= LEASE_MS_MAX:
        refuse(BadParameterError.code, f"keep_for must be seconds or a duration such as 2h, up to a day: {keep_for!r}")
    return round(lease_ms)


def read(
    client: Any,
    collection: str | Split,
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
    With one of `elanus.splits` in place of the name, it has the rows of that split.

    Each partition contributes its newest row of a key. If a key repeats, the remaining rows come by partition.
    Raises MilvusException, also while batches are read, as for a key with several values of a partition key.
    """
    split = None
    if isinstance(collection, Split):
        split, collection = collection, collection.collection
        if partitions or as_of is not None:
            refuse(BadParameterError.code, "a split has its own partitions and time: pass those to elanus.splits")
    server = MilvusServer(client)
    schema, collection_id = server.describe(collection)
    if split is not None:
        collection_id, partitions = split.collection_id, split.partitions
        through = "" if split.through is None else _compare(schema.primary, "<=", split.through)
        filter = _conjoin(split.filter, filter, through)
    try:
        chosen = chosen_fields(schema, columns)
    except RequestError as error:
        refuse(error.code, error.message)
    names = tuple(columns or [field.name for field in chosen])
    selection = _Selection(filter, tuple(partitions), names, rls_principal, skip_rls)
    pages = _CheckedPages(server, collection, collection_id, schema, selection)
    if split is not None:
        pages.pin_split(split)
    elif as_of is None:
        pages.pin_timestamp()
    else:
        pages.pin_time(_time_ms(as_of))
    return pa.RecordBatchReader.from_batches(arrow_schema(chosen), _batches(pages, chosen))


def read_newest(
    client: Any,
    collection: str,
    *,
    columns: Sequence[str],
    filter: str = "",
    rls_principal: str = "",
    skip_rls: bool = False,
) -> pa.RecordBatchReader:
    """Like `read`, but return only the newest row of each key, whichever partition or tenant has it."""
    server = MilvusServer(client)
    schema, collection_id = server.describe(collection)
    chosen = chosen_fields(schema, columns)
    selection = _Selection(filter, (), tuple(columns), rls_principal, skip_rls)
    pages = _Pages(server, collection, collection_id, schema.primary, selection)
    pages.pin_timestamp()
    return pa.RecordBatchReader.from_batches(arrow_schema(chosen), _batches(pages, chosen))


def interleave(readers: Sequence[pa.RecordBatchReader]) -> pa.RecordBatchReader:
    """Return the batches of these reads in turns. Each fetches its next page meanwhile, so they run in parallel."""
    rounds = zip_longest(*readers)
    batches = (batch for batch in chain.from_iterable(rounds) if batch is not None)
    return pa.RecordBatchReader.from_batches(readers[0].schema, batches)


def _conjoin(*conditions: str) -> str:
    present = [condition for condition in conditions if condition.strip()]
    return present[0] if len(present) == 1 else " and ".join(f"({condition})" for condition in present)


def _compare(key: FieldSchema, operator: str, value: int | str | list[Any]) -> str:
    return f"{key.name} {operator} {json.dumps(value, ensure_ascii=False)}"  # JSON's literals are valid in filters.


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
    """The pagination state of one read, which has the newest row of each key."""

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

    def pin_split(self, split: Split) -> None:
        self._timestamp, self._last = split.timestamp, split.after
        if split.lease_ms:
            self._params[LEASE_PARAMETER] = split.lease_ms
        if split.hold_id:
            self._params[HOLD_PARAMETER] = split.hold_id

    def take_lease(self, lease_ms: int, hold_id: str, time_ms: int | None) -> int:
        """Have the server keep the rows as of a time (None: now) for all pages. Return the timestamp."""
        self._params |= {LEASE_PARAMETER: lease_ms, HOLD_PARAMETER: hold_id}
        if time_ms is None:
            self._timestamp = self._fetch_page(1, ()).session_timestamp
        else:
            self.pin_time(time_ms)
        if not self._timestamp:
            refuse(UnsupportedError.code, "this server returns no read timestamp, so its splits could not share one")
        return self._timestamp

    def release_hold(self, secret: str) -> None:
        """Give back the hold of `take_lease`. A server without holds takes this for a query, and its lease lapses."""
        request = messages().QueryRequest(
            collection_name=self._collection,
            rls_principal=self._selection.rls_principal,
            skip_rls=self._selection.skip_rls,
            query_params=key_values({RELEASE_PARAMETER: secret, "limit": 1}),
            use_default_consistency=True,
        )
        self._server.call("Query", request.SerializeToString())

    def sample_keys(self, count: int) -> pa.Array:
        """Return about `count` of the keys at random, or all if there are fewer than twice as many, in order."""
        condition = self._selection.filter
        row_count = self._count(condition)
        if row_count < 2 * count:
            page = self._query(
                condition or _compare(self._key, ">=", _lowest_key(self._key)), self._selection.names, {}
            )
        else:
            sample = f"random_sample({max(SAMPLE_SHARE_MIN, count / row_count):.9f})"
            page = self._query(
                f"({condition}) and {sample}" if condition.strip() else sample, self._selection.names, {}
            )
        return pc.unique(self._keys_of(page)).sort() if page.row_count else pa.array([])

    def _count(self, condition: str) -> int:
        return int(self._query(condition, ("count(*)",), {}).fields[0].column.values[0])

    def _keys_of(self, page: _Page) -> pa.Array:
        return _values_of(page, self._key)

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
            keys = self._keys_of(page)
            if not pc.all(pc.less(keys[:-1], keys[1:]), min_count=0).as_py():
                refuse(
                    InvariantError.code,
                    "the server returned a page that is not sorted by primary key, so rows would be missing",
                )
            self._last = keys[-1].as_py()
            self._rows = max(1, min(PAGE_ROWS_MAX, PAGE_BYTES * page.row_count // page.byte_count))
        return page

    def _fetch_page(self, limit: int, names: Sequence[str], params: Mapping[str, str] | None = None) -> _Page:
        after = "" if self._last is None else _compare(self._key, ">", self._last)
        return self._query(_conjoin(self._selection.filter, after), names, {**(params or {}), "limit": limit})

    def _query(self, condition: str, names: Sequence[str], params: Mapping[str, object]) -> _Page:
        request = messages().QueryRequest(
            collection_name=self._collection,
            expr=condition,
            output_fields=names,
            partition_names=self._selection.partitions,
            rls_principal=self._selection.rls_principal,
            skip_rls=self._selection.skip_rls,
            query_params=key_values({**self._params, **params}),
            guarantee_timestamp=self._timestamp,
            use_default_consistency=bool(self._timestamp),
            consistency_level=int(ConsistencyLevel.STRONG),
        )
        return _page(self._server.call("Query", request.SerializeToString()))


class _CheckedPages(_Pages):
    """Pages in which no row hides one of another partition or tenant."""

    def __init__(
        self, server: MilvusServer, collection: str, collection_id: int, schema: CollectionSchema, selection: _Selection
    ) -> None:
        self._tenant = tenant = schema.partition_key
        if tenant is not None and tenant.name not in selection.names:
            selection = selection._replace(names=(*selection.names, tenant.name))
        super().__init__(server, collection, collection_id, schema.primary, selection)
        self._needs_checks = tenant is not None or len(selection.partitions) != 1
        self._later_partitions: list[str] = []
        self._divided_after: int | str | None = None
        """The key above which each of those is still to be read."""

    def next(self) -> _Page:
        """Return the next page, which is empty at the end."""
        while True:
            after = self._last
            page = super().next()
            if page.row_count and not (self._needs_checks and self._divide(after, page)):
                return page
            if not self._later_partitions:
                return page
            self._selection = self._selection._replace(partitions=(self._later_partitions.pop(0),))
            self._last, self._rows = self._divided_after, FIRST_PAGE_ROWS

    def _divide(self, after: int | str | None, page: _Page) -> bool:
        """Return whether the page, which began `after` a key, may hide rows that are now read by partition."""
        above = "" if after is None else _compare(self._key, ">", after)
        span = _conjoin(self._selection.filter, above, _compare(self._key, "<=", self._keys_of(page)[-1].as_py()))
        if self._count(span) <= page.row_count:
            return False
        if self._tenant is not None:
            self._needs_checks = UNIQUE_KEYS_PROPERTY not in self._server.fetch_properties(self._collection)
            if self._needs_checks:
                self._check_tenants(self._tenant, page, span)
            return False
        self._needs_checks, self._divided_after = False, after
        self._later_partitions = list(dict.fromkeys(self._selection.partitions or self._list_partitions()))
        return True

    def _check_tenants(self, tenant: FieldSchema, page: _Page, span: str) -> None:
        """Raise MilvusException if two tenants share a key of the page.

        The page's tenants are numbered from 1, and all others 0. Two numbers differ in some bit, so one query for each
        bit finds any row whose tenant is not that of its key in the page.
        """
        keys, tenants = self._keys_of(page), _values_of(page, tenant)
        numbers = np.asarray(pc.dictionary_encode(tenants).indices) + 1
        for bit in range(int(numbers.max()).bit_length()):
            has_bit = pa.array((numbers >> bit & 1).astype(np.bool_))
            of_keys = _compare(self._key, "in", keys.filter(has_bit).to_pylist())
            of_tenants = _compare(tenant, "in", pc.unique(tenants.filter(has_bit)).to_pylist())
            differs = f"({of_keys} and not ({of_tenants})) or ({of_tenants} and not ({of_keys}))"
            found = self._query(_conjoin(span, differs), (self._key.name,), {"limit": 1})
            if found.row_count:
                refuse(
                    BadParameterError.code,
                    f"the key {self._keys_of(found)[0].as_py()!r} of {self._collection} has rows with several values "
                    f"of {tenant.name}, and only one would be read. If they are different tenants' rows, read each "
                    f"tenant with a filter, or take a backup. If only the newest counts, set the collection's "
                    f"property {UNIQUE_KEYS_PROPERTY} to false",
                )

    def _list_partitions(self) -> list[str]:
        request = messages().ShowPartitionsRequest(collection_name=self._collection)
        try:
            reply = self._server.call("ShowPartitions", request.SerializeToString())
        except call_errors() as error:
            refuse(
                RequestError.code,
                f"{self._collection} repeats primary keys, so it is read partition by partition, but listing those "
                f"failed ({describe_error(error)}): use a role with the privilege ShowPartitions",
            )
        return list(messages().ShowPartitionsResponse.FromString(reply).partition_names)


def _values_of(page: _Page, wanted: FieldSchema) -> pa.Array:
    return pa.array(next(field.column.values for field in page.fields if field.name == wanted.name))


def _lowest_key(key: FieldSchema) -> int | str:
    return "" if key.data_type.is_string else -(2**63)


def decode_page(reply: bytes) -> tuple[IncomingField, ...]:
    """Return the columns of the reply to a query."""
    return _page(reply).fields


def _page(reply: bytes) -> _Page:
    found = reader.entries(reply, 0, len(reply))
    fields = [
        one for entry in found if entry.number == _FIELDS for one in decode_fields(reply, entry.value, entry.stop)
    ]
    timestamp = next((entry.value for entry in found if entry.number == _SESSION_TIMESTAMP), 0)
    return _Page(tuple(fields), len(fields[0].column) if fields else 0, len(reply), timestamp)
