"""The messages of the prepared reads of release 0.2.0. Nodes neither send nor accept them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from hashlib import blake2b
from itertools import repeat
from operator import itemgetter
from typing import Any, Final, TypeAlias

import msgspec
import numpy as np
import pyarrow as pa
from msgspec.structs import replace

from elanus.base.limits import MIB
from elanus.base.lru import LruCache
from elanus.legacy.bound_reads import Location, fetch_columns, merge_locations, rows_by_segment
from elanus.legacy.declined_reads import DECLINED
from elanus.model.columns import STRING, Column
from elanus.model.reads import ShardRead
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.codec import decode, decode_as, encode, encode_as
from elanus.nodes.protocols.reads import SegmentRead

Argument: TypeAlias = bytes | list[Any]
"""A float32 query vector, or sorted distinct primary keys."""

PLANS_MAX: Final = 4096
PLAN_BYTES_MAX: Final = 4 * MIB
"""The encoded size of all plans that one role has prepared, or that are registered with it."""
REPLY_BYTES_MAX: Final = 2 * MIB
"""A larger reply is declined, because it cannot be spilled."""
_ID_BYTES: Final = 16
_NO_TEMPLATES: Final[dict[str, Any]] = {}
_NO_QUERIES: Final = np.empty((0, 0), np.float32)
_EVENTUALLY: Final = ConsistencyLevel.EVENTUALLY
_SCORE: Final = itemgetter(0)
_KEY: Final = itemgetter(1)


class ShardCall(msgspec.Struct, array_like=True, gc=False):
    """A proxy's read of some shards of one delegator. `plan` is empty if the node should know `plan_id`."""

    plan_id: bytes
    plan: bytes
    vchannels: Sequence[str]
    level: ConsistencyLevel
    guarantee_timestamp: int
    filter: bytes
    argument: Argument


class SegmentCall(msgspec.Struct, array_like=True, gc=False):
    """A delegator's read on one query node. Each of `parts` is a plan's id, the plan or nothing, and a timestamp."""

    parts: list[tuple[bytes, bytes, int]]
    filter: bytes
    argument: Argument


class RemoteRows(msgspec.Struct, array_like=True, eq=False, dict=True):
    """A reply. In a merge, it stands in for the segment of its rows. A lookup's `scores` are 0."""

    read_timestamp: int
    searched_row_count: int
    keys: list[Any]
    scores: list[float]
    encoded_fields: bytes

    @cached_property
    def fields(self) -> dict[int, Column]:
        """The output fields by id, or none if there are no rows."""
        return decode_few_rows(self.encoded_fields) if self.encoded_fields else {}

    def column(self, field_id: int) -> Column:
        """Implement `SegmentReader.column`."""
        return self.fields[field_id]

    @property
    def prepared(self) -> dict[int, Column]:
        """Implement `SegmentReader.prepared`, through which `take_fields` reads."""
        return self.fields


encode_message: Final = msgspec.msgpack.Encoder().encode
decode_rows: Final = msgspec.msgpack.Decoder(RemoteRows).decode
_decode_filter: Final = msgspec.msgpack.Decoder(tuple[str, dict[str, Any]]).decode


def encode_few_rows(columns: dict[int, Column]) -> bytes:
    return encode_as(columns, dict[int, Column])


def decode_few_rows(data: bytes) -> dict[int, Column]:
    return dict(decode_as(data, dict[int, Column]))


def decode_shard_call(data: bytes) -> ShardCall:
    return msgspec.msgpack.decode(data, type=ShardCall)


def decode_segment_call(data: bytes) -> SegmentCall:
    return msgspec.msgpack.decode(data, type=SegmentCall)


class PreparedPlan:
    """A plan at its caller. `registered` are the nodes that have been sent its `data`."""

    __slots__ = ("data", "declined_count", "id", "registered", "skipped_turns")

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.id = _digest(data)
        self.registered: set[int] = set()
        self.declined_count = self.skipped_turns = 0
        """How many calls in a row were declined, and how many of the next reads a proxy therefore sends whole."""

    def register(self, node_id: int) -> bytes:
        """Return what a call to the node must carry beside the id."""
        if node_id in self.registered:
            return b""
        self.registered.add(node_id)
        return self.data


class PlanCache:
    """The plans that a role has prepared."""

    def __init__(self) -> None:
        self._plans = LruCache[bytes, PreparedPlan](PLANS_MAX, bytes_max=PLAN_BYTES_MAX)

    def prepare(self, read: ShardRead, segments: SegmentRead | None = None) -> PreparedPlan:
        """Return the plan of a read, or of `segments` with that read. Every field that is no argument is part of it."""
        vector = read.vector and replace(read.vector, queries=None)
        read = replace(
            read,
            vchannel="",
            level=_EVENTUALLY,
            guarantee_timestamp=0,
            at_timestamp=0,
            filter="",
            templates=_NO_TEMPLATES,
            vector=vector,
        )
        key = encode_message(read if segments is None else replace(segments, read=read))
        plan = self._plans.peek(key)
        if plan is None:
            read = replace(read, vector=vector and replace(vector, queries=_NO_QUERIES))
            plan = PreparedPlan(encode(read if segments is None else replace(segments, read=read)))
            self._plans.put(key, plan, len(key) + len(plan.data))
        return plan


class PlanRegistry[R: (ShardRead, SegmentRead)]:
    """The plans that callers have registered with a role."""

    def __init__(self, kind: type[R]) -> None:
        self._kind: type[R] = kind
        self._plans: LruCache[bytes, R] = LruCache(PLANS_MAX, bytes_max=PLAN_BYTES_MAX)

    def find(self, plan_id: bytes) -> R | None:
        """Return the plan, or None if it is unknown or was evicted."""
        return self._plans.peek(plan_id)

    def register(self, data: bytes) -> None:
        """Add a plan under the id that its bytes give it."""
        self._plans.put(_digest(data), decode(data, self._kind), len(data))


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=_ID_BYTES).digest()


def encode_filter(read: ShardRead) -> bytes:
    """Return the read's filter and template values, which a node decodes only to bind a plan."""
    return encode_message((read.filter, read.templates)) if read.filter else b""


def decode_argument(argument: Argument) -> Any:
    """Return the argument as a bound plan takes it."""
    if isinstance(argument, bytes):
        return np.frombuffer(argument, np.float32)[None]
    return pa.array(argument, STRING) if isinstance(argument[0], str) else np.array(argument, np.int64)


def with_arguments(plan: ShardRead, call: ShardCall | SegmentCall, **fields: Any) -> ShardRead:
    """Return the whole read of a call, with these further fields."""
    text, templates = _decode_filter(call.filter) if call.filter else ("", _NO_TEMPLATES)
    vector = plan.vector and replace(plan.vector, queries=decode_argument(call.argument))
    return replace(plan, filter=text, templates=templates, vector=vector, **fields)


def encode_rows(found: Sequence[Location], read: ShardRead, timestamp: int, searched_row_count: int) -> bytes:
    """Fetch the output fields of these rows, and return the reply."""
    fields = b""
    if found and read.output_field_ids:
        fields = encode_few_rows(fetch_columns(found, rows_by_segment(found), read.output_field_ids))
    reply = encode_message((timestamp, searched_row_count, list(map(_KEY, found)), list(map(_SCORE, found)), fields))
    return reply if len(reply) <= REPLY_BYTES_MAX else DECLINED


def merge_replies(
    replies: Sequence[bytes],
    read: ShardRead,
    found: Sequence[Location] = (),
    timestamp: int = 0,
    searched_row_count: int = 0,
) -> bytes:
    """Merge several nodes' replies with the rows that were `found` here. Declines if one did, or a key repeats."""
    if DECLINED in replies:
        return DECLINED
    located: list[Any] = list(found)
    for rows in map(decode_rows, replies):
        located += zip(rows.scores, rows.keys, range(len(rows.keys)), repeat(rows), strict=False)
        timestamp = max(timestamp, rows.read_timestamp)
        searched_row_count += rows.searched_row_count
    merged = merge_locations(
        located, read.limit, larger_is_better=read.vector is not None and read.vector.larger_is_better
    )
    return DECLINED if merged is None else encode_rows(merged, read, timestamp, searched_row_count)
