"""Shard read requests and results, exchanged between the proxy, delegators and query nodes."""

from __future__ import annotations

from typing import Any, Final

import msgspec
import numpy as np

from elanus.model.chains import Chain
from elanus.model.channel import ORIGIN, Position
from elanus.model.columns import Column
from elanus.model.index import CastPath
from elanus.model.segment import FileRef
from elanus.model.ttl import Expiry
from elanus.model.types import ConsistencyLevel, DataType, Metric

ELEMENT_POSITIONS_ID: Final = -1
PARTITION_IDS_ID: Final = -2
BOOST_FACTORS_ID: Final = -3

type JsonPath = tuple[str | int, ...]
"""The keys and indexes that lead to a value in a JSON field. Empty for a field's own value."""


def pair_with_paths(field_ids: tuple[int, ...], paths: tuple[JsonPath, ...]) -> tuple[tuple[int, JsonPath], ...]:
    """Return each field id with its path. `paths` may be empty if no field has one."""
    return tuple(zip(field_ids, paths or ((),) * len(field_ids), strict=True))


class Grouping(msgspec.Struct, frozen=True, kw_only=True):
    """Grouping search: hits are grouped by equal value, with at most `size` hits per group.

    The value is the field's, or the JSON value at `path` read as `data_type`. A value of another type is null, or an
    error with `is_strict_cast`. Null forms its own group. `further_field_ids` extend the group key. With `is_strict`
    the search continues until the groups are full, not just until there are enough groups. `among` restricts the search
    to groups with these values.
    """

    field_id: int
    data_type: DataType
    path: JsonPath = ()
    further_field_ids: tuple[int, ...] = ()
    is_strict_cast: bool = False
    size: int = 1
    is_strict: bool = False
    is_by_key: bool = False
    """Whether each row forms one group, made of its elements."""
    among: Column | None = None
    key_paths: tuple[JsonPath, ...] = ()
    """In place of `path`: the path in the field and in each further one, if any has one. Values keep their types."""

    @property
    def joined_keys(self) -> tuple[tuple[int, JsonPath], ...]:
        """The field ids and paths whose values are joined to make the group's value. Empty if it is not joined."""
        if not (self.further_field_ids or self.key_paths):
            return ()
        return pair_with_paths((self.field_id, *self.further_field_ids), self.key_paths)


class Boost(msgspec.Struct, frozen=True, kw_only=True):
    """Multiplies the scores of rows that match `filter` by `weight`.

    With `random_seed`, a pseudo-random fraction of the weight is used, derived from the seed and the value of
    `random_field_id` (0: the primary key).
    """

    weight: float
    filter: str = ""
    random_seed: int | None = None
    random_field_id: int = 0


class BoostSet(msgspec.Struct, frozen=True, kw_only=True):
    """A set of boosts.

    They are multiplied (or added) together, and the result multiplies (or is added to) the score. With
    `candidates`, the proxy boosts each run of so many hits of the whole collection. Else each segment boosts its top k.
    """

    boosts: tuple[Boost, ...]
    adds_boosts: bool = False
    adds_to_score: bool = False
    candidates: int = 0


class VectorQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The vector part of a shard read.

    `queries` has shape (n, width); `params` are the index's search parameters; `radius` and `range_filter` bound a
    range search. With `grouping`, `k` counts groups. `segment_chain` runs on each segment's hits, `node_chain` on a
    node's merged hits. `refusal` is the reason why a built index rejects the parameters; segments without one are still
    searched.
    """

    field_id: int
    metric: str
    k: int
    queries: np.ndarray
    params: dict[str, Any] = {}
    radius: float | None = None
    range_filter: float | None = None
    grouping: Grouping | None = None
    boosting: BoostSet | None = None
    segment_chain: Chain | None = None
    node_chain: Chain | None = None
    refusal: str = ""
    is_merged: bool = False
    """Whether the queries come from several searches, so that each must be planned as if it were alone."""
    may_walk: bool = False
    """Whether the proxy allows rows without an index to be searched by an interim graph, which is approximate."""
    reported_boosts: BoostSet | None = None
    """Boosts that change no score. Each hit has their factor in `fields[BOOST_FACTORS_ID]`."""

    @property
    def is_plain(self) -> bool:
        """Whether hits are ranked by distance alone, with no grouping, boosting or chains."""
        return not (self.grouping or self.boosting or self.segment_chain or self.node_chain)

    @property
    def is_rescored(self) -> bool:
        """Whether a function chain replaces the scores."""
        segment, node = self.segment_chain, self.node_chain
        return (segment is not None and segment.writes_score) or (node is not None and node.writes_score)

    @property
    def larger_is_better(self) -> bool:
        """Whether a larger final score is better."""
        return self.is_rescored or Metric(self.metric).larger_is_better


class OrderKey(msgspec.Struct, frozen=True):
    """One ORDER BY key: a field, or its JSON value at `path`. Strings sort bytewise."""

    field_id: int
    descending: bool = False
    nulls_first: bool = False
    path: JsonPath = ()


class Aggregate(msgspec.Struct, frozen=True):
    """One aggregate. `function` is count, sum, avg, min or max; `field_id` 0 counts rows."""

    function: str
    field_id: int = 0
    path: JsonPath = ()


class Aggregation(msgspec.Struct, frozen=True):
    """Aggregates computed per combination of the GROUP BY fields, or over all rows if there are none."""

    group_field_ids: tuple[int, ...]
    aggregates: tuple[Aggregate, ...]
    group_paths: tuple[JsonPath, ...] = ()

    @property
    def group_keys(self) -> tuple[tuple[int, JsonPath], ...]:
        """The field id and path of each GROUP BY key."""
        return pair_with_paths(self.group_field_ids, self.group_paths)


class TermStatisticsRequest(msgspec.Struct, frozen=True):
    """A request for the statistics of these terms (uint32, ascending) in a BM25 field."""

    field_id: int
    terms: np.ndarray
    stops_when_found: bool = False
    """Whether it matters only which terms occur. A node may then skip the segments after it has found them all."""


class TermStatistics(msgspec.Struct, frozen=True):
    """BM25 statistics: document count, total token count, and the document frequency (int64) of each requested term."""

    row_count: int
    token_count: int
    holder_counts: np.ndarray


class Corpus(msgspec.Struct, frozen=True):
    """The documents that BM25 statistics are computed over: all visible rows in these partitions (None: all)."""

    partition_ids: tuple[int, ...] | None = None


ANY_SCHEMA: Final = -1


class ShardRead(msgspec.Struct, frozen=True, kw_only=True):
    """A read of one shard.

    With `vector` it is a search. Otherwise it is a query for at most `limit` rows (-1: all), sorted by key or by
    `order`, whose fields must be among the output fields. A query can instead return only the row count (`count_only`),
    an `aggregation`, or the statistics of `terms` over all rows regardless of the filter.

    `partition_ids` None means all. With `corpus`, the search's queries hold raw term counts, and the receiver has the
    whole corpus and applies the IDF weights itself. `at_timestamp` 0 means the last applied timestamp. `schema_version`
    is the version that field names were resolved against.
    """

    vchannel: str
    level: ConsistencyLevel
    schema_version: int = ANY_SCHEMA
    guarantee_timestamp: int = 0
    at_timestamp: int = 0
    partition_ids: tuple[int, ...] | None = None
    dropped_partition_ids: tuple[int, ...] = ()
    filter: str = ""
    templates: dict[str, Any] = {}
    timezone: str = "UTC"
    """The time zone of filter timestamps that have no UTC offset."""
    casts: tuple[CastPath, ...] = ()
    """JSON paths at which numeric strings are compared as numbers."""
    vector: VectorQuery | None = None
    limit: int = -1
    count_only: bool = False
    order: tuple[OrderKey, ...] = ()
    aggregation: Aggregation | None = None
    terms: TermStatisticsRequest | None = None
    corpus: Corpus | None = None
    output_field_ids: tuple[int, ...] = ()
    ignore_growing: bool = False
    expire_before: int = 0
    """Rows with a lower timestamp have expired under the collection's TTL."""
    expiry: Expiry | None = None
    """Set if the collection has a per-row TTL field."""
    living_at_us: int = 0
    """The time at which row expiry was evaluated, if an earlier read may have fixed it."""
    retained_from: int = 0
    """Where the retention period starts, if a client chose `at_timestamp`. Rows that died earlier must not be read."""
    answer_bytes_max: int = 0
    """A larger answer is refused before it is built; 0 means no limit."""
    profiled: bool = False
    """Whether the result should carry the node's profile (`nodes.protocols.profiling`)."""
    with_deleted: bool = False
    """Whether a query by primary keys also returns deleted rows that are still stored."""
    with_partitions: bool = False
    """Whether a query without a limit also returns each row's partition id, in `fields[PARTITION_IDS_ID]`."""
    with_repeated_keys: bool = False
    """Whether a query without a limit or an order returns all matching rows of a key, instead of the newest."""
    required_partition_ids: tuple[int, ...] | None = ()
    """The read fails if one of these partitions (None: any) is released or dropped, instead of omitting its rows."""
    policy: bytes = b""
    """The encoded `RowCondition` of the rows that the read may see. A protected collection requires one."""
    is_repeatable: bool = False
    """Whether its timestamp outlives the read, which therefore waits for an import that may commit before it."""
    precedes_write: bool = False
    """Whether a write depends on its rows, so that it waits for an import that is about to replace rows."""

    @property
    def wants_first_rows(self) -> bool:
        """Whether a query returns rows, and only the first `limit` of them."""
        return self.limit > 0 and not self.count_only and self.aggregation is None and self.terms is None

    @property
    def field_ids(self) -> set[int]:
        """The ids of all referenced fields, except those in filters."""
        ids = set(self.output_field_ids)
        if self.order:
            ids |= {key.field_id for key in self.order}
        if self.aggregation is not None:
            ids |= {*self.aggregation.group_field_ids, *(one.field_id for one in self.aggregation.aggregates)}
        if self.terms is not None:
            ids.add(self.terms.field_id)
        if self.expiry is not None:
            ids.add(self.expiry.field_id)
        if self.vector is not None:
            ids.add(self.vector.field_id)
        ids.update(one.random_field_id for one in self.boosts)
        if self.vector is not None and self.vector.grouping is not None:
            ids |= {self.vector.grouping.field_id, *self.vector.grouping.further_field_ids}
        return ids

    @property
    def filters(self) -> tuple[str, ...]:
        """All filter expressions, including those of boosts. These reference fields by name."""
        return (self.filter, *(one.filter for one in self.boosts))

    @property
    def boosts(self) -> tuple[Boost, ...]:
        """The boosts whose filters the nodes evaluate."""
        boosting = self.vector and (self.vector.boosting or self.vector.reported_boosts)
        return boosting.boosts if boosting else ()


class Hits(msgspec.Struct, frozen=True, kw_only=True):
    """Search results: the hits of all queries concatenated, each query's best first.

    `counts` is (n,) int64 and `scores` float32. In a grouping search, groups are ordered by their best hit, each
    group's hits are adjacent, and `groups` holds each hit's group value; `may_miss_nearer` means that a group may have
    rows nearer than its hits. In an element-level search of vector arrays, `elements` (int64) is each hit's index in
    its array, and a key may appear several times.
    """

    counts: np.ndarray
    keys: Column
    scores: np.ndarray
    fields: dict[int, Column] = {}
    groups: Column | None = None
    elements: np.ndarray | None = None
    read_timestamp: int = 0
    searched_row_count: int = 0
    may_miss_nearer: bool = False
    spilled: FileRef | None = None
    """The object that holds the result if it is too large for one reply. The other fields are then empty."""
    profile: bytes = b""
    """The node's encoded profile, if the read was `profiled`."""
    import_id: int = 0
    """Differs between the shards of one read if only some of them showed an import yet."""

    @property
    def nbytes(self) -> int:
        """Total size of the arrays in bytes."""
        parts = (self.counts, self.scores, self.keys, self.elements, self.groups, *self.fields.values())
        return sum([part.nbytes for part in parts if part is not None])


class QueryResult(msgspec.Struct, frozen=True, kw_only=True):
    """Query results: rows in ascending key order or the requested order. A count query sets only `row_count`.

    For an element-level filter on a struct array, `fields[ELEMENT_POSITIONS_ID]` holds the indexes of each row's
    matching elements (large_list of int64), and a count counts elements. For an aggregation, `groups` has one column
    per GROUP BY field, then one per partial state (see `search.merging.aggregate`). A term statistics request sets only
    `terms`.
    """

    row_count: int
    keys: Column | None = None
    timestamps: np.ndarray | None = None
    fields: dict[int, Column] = {}
    groups: tuple[Column, ...] = ()
    terms: TermStatistics | None = None
    read_timestamp: int = 0
    read_position: Position = ORIGIN
    spilled: FileRef | None = None
    """The object that holds the result if it is too large for one reply. Only `row_count` is then set."""
    profile: bytes = b""
    """The node's encoded profile, if the read was `profiled`."""
    import_id: int = 0
    """Differs between the shards of one read if only some of them showed an import yet."""

    @property
    def nbytes(self) -> int:
        """Total size of the arrays in bytes."""
        parts = (self.keys, self.timestamps, *self.fields.values(), *self.groups)
        return sum([part.nbytes for part in parts if part is not None])
