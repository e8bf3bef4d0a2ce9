"""Client requests and replies as values: the interface between `wire/` and the proxy.

`wire/` decodes protobuf or JSON into a `*Request`, calls the matching proxy method, and encodes the `*Reply`. Names and
limits are not validated here; the proxy does that.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, Final

import msgspec
import numpy as np

from elanus.model.columns import Column
from elanus.model.schema import ANALYZER_PROPERTIES, CollectionSchema, FieldSchema, FunctionSchema
from elanus.model.types import CompactionStatus, ConsistencyLevel, DataType, IndexStatus, LoadStatus, SegmentStatus

ALL_PARTITIONS_PARAMETER: Final = "all_partitions"
"""Makes a query fail, instead of omitting rows, if a partition is not loaded."""
NO_COLLECTION: Final = -1


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """Base of all requests. An empty `database` means `default`."""

    database: str = ""


# --- collections ----------------------------------------------------------------------------------------------------
class CreateCollectionRequest(Request, frozen=True, kw_only=True):
    """Creates a collection. `schema` is as sent: field ids are 0, and the dynamic field is only a flag."""

    schema: CollectionSchema
    shard_count: int = 1
    consistency_level: ConsistencyLevel = ConsistencyLevel.BOUNDED
    properties: dict[str, str] = {}
    partition_count: int = 0
    has_long_keys: bool = False
    """Whether its automatic keys are to be ids, as those of the collection that it is a copy of."""


class CollectionRequest(Request, frozen=True, kw_only=True):
    """A request about one collection, by name or alias, or by id if the name is empty."""

    collection: str = ""
    collection_id: int = 0
    authorized_id: int = 0
    """Set by access control to the id that the name resolved to, or `NO_COLLECTION`. It takes the place of the name."""
    is_confined: bool = False
    """Set by access control if the grant does not cover every database, and so no former one of this name."""

    def about_same[R: CollectionRequest](self, kind: type[R], **fields: Any) -> R:
        """Return a request of another kind about the same collection."""
        return kind(
            database=self.database,
            collection=self.collection,
            collection_id=self.collection_id,
            authorized_id=self.authorized_id,
            is_confined=self.is_confined,
            **fields,
        )


class RowRequest(CollectionRequest, frozen=True, kw_only=True):
    """A request that reads or writes rows. Row policies apply to its `principal`, unless it sets `skip_rls`."""

    principal: str = ""
    skip_rls: bool = False
    skip_denied_to: str = ""
    """Set by access control to the user, if the request sets `skip_rls` without that privilege."""
    principal_denied_to: str = ""
    """Set by access control to the user, if the request names another principal without `ActAsPrincipal`."""


class ListCollectionsRequest(Request, frozen=True, kw_only=True):
    """Lists collections, optionally only the loaded ones or those in `names`."""

    only_loaded: bool = False
    names: tuple[str, ...] = ()


class RenameCollectionRequest(CollectionRequest, frozen=True, kw_only=True):
    """Renames a collection, and moves it to `new_database` unless that is empty."""

    new_name: str
    new_database: str = ""


class AlterPropertiesRequest(CollectionRequest, frozen=True, kw_only=True):
    """Sets or deletes properties of a collection, field, index or database."""

    properties: dict[str, str] = {}
    delete_keys: tuple[str, ...] = ()
    field: str = ""
    index_name: str = ""

    @property
    def changes_analyzer(self) -> bool:
        """Whether it alters the analyzer of a field."""
        return bool(self.field) and self.changes_any(ANALYZER_PROPERTIES)

    def changes_any(self, keys: tuple[str, ...]) -> bool:
        """Return whether it sets or deletes one of these properties."""
        return any(key in self.properties or key in self.delete_keys for key in keys)


class AddFieldRequest(CollectionRequest, frozen=True, kw_only=True):
    """Adds a field. Its id is 0 until the coordinator assigns one."""

    field: FieldSchema


class ChangeFunctionRequest(CollectionRequest, frozen=True, kw_only=True):
    """Adds `function` to the schema, replaces the function `name` with it, or drops `name` if `function` is None."""

    function: FunctionSchema | None = None
    name: str | None = None
    vector_changes: tuple[str, ...] = ()
    """The altered parameters that give other vectors, as the proxy has found. They need a function without any."""


class LoadRequest(CollectionRequest, frozen=True, kw_only=True):
    """Loads a collection. Empty `partitions` or `load_fields` means all of them.

    The dynamic field is never listed: it is loaded unless `skip_dynamic_field` is set. `replica_count` 0 keeps the
    previous count or takes it from the properties. `resource_groups` names one group for all replicas or one per
    replica; empty keeps the previous groups.
    """

    partitions: tuple[str, ...] = ()
    replica_count: int = 0
    resource_groups: tuple[str, ...] = ()
    load_fields: tuple[str, ...] = ()
    skip_dynamic_field: bool = False
    refresh: bool = False


class PartitionsRequest(CollectionRequest, frozen=True, kw_only=True):
    """A request about several partitions: release, load progress or list."""

    partitions: tuple[str, ...] = ()


class PartitionRequest(CollectionRequest, frozen=True, kw_only=True):
    """A request about one partition."""

    partition: str = ""


class PartitionInfo(msgspec.Struct, frozen=True):
    """One partition."""

    partition_id: int
    name: str
    created_timestamp: int


class PartitionRemovals(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The timestamps of a collection's last truncation and last drop of a partition, with that partition's name.

    Their rows are gone at earlier timestamps too, so a read that is pinned to one would be incomplete.
    """

    truncated_at: int = 0
    dropped_at: int = 0
    dropped_name: str = ""


class CollectionReply(msgspec.Struct, frozen=True, kw_only=True):
    """The result of DescribeCollection. `schema` includes the dynamic field."""

    database: str
    database_id: int
    collection_id: int
    name: str
    schema: CollectionSchema
    shard_count: int
    virtual_channels: tuple[str, ...]
    physical_channels: tuple[str, ...]
    aliases: tuple[str, ...]
    consistency_level: ConsistencyLevel
    properties: dict[str, str]
    partitions: tuple[PartitionInfo, ...]
    created_timestamp: int
    updated_timestamp: int
    loaded_percentage: int = -1
    """Load progress from 0 to 100, or -1 if not loaded."""
    full_partition_ids: tuple[int, ...] = ()
    """Partitions that reject inserts because a disk quota is reached."""
    has_short_keys: bool = False


class PartitionReply(msgspec.Struct, frozen=True, kw_only=True):
    """A partition and its load progress (0 to 100, or -1 if not loaded)."""

    info: PartitionInfo
    loaded_percentage: int = -1


class LoadState(msgspec.Struct, frozen=True):
    """Load status, with `percentage` from 0 to 100."""

    state: LoadStatus
    percentage: int


# --- aliases and databases ------------------------------------------------------------------------------------------
class AliasRequest(CollectionRequest, frozen=True, kw_only=True):
    """A request about an alias. `collection` is empty for drop and describe."""

    alias: str = ""
    authorized_alias_id: int = 0
    """Set by access control to the id that `alias` resolved to, or `NO_COLLECTION`."""


class AliasReply(msgspec.Struct, frozen=True):
    """An alias and its target collection."""

    database: str
    alias: str
    collection: str


class DatabaseRequest(Request, frozen=True, kw_only=True):
    """Creates, drops, describes or alters a database."""

    properties: dict[str, str] = {}
    delete_keys: tuple[str, ...] = ()


class DatabaseReply(msgspec.Struct, frozen=True):
    """A database. `is_full` means that all its collections reject inserts because a disk quota is reached."""

    name: str
    database_id: int
    created_timestamp: int
    properties: dict[str, str]
    is_full: bool = False


# --- users ----------------------------------------------------------------------------------------------------------
class UserRequest(Request, frozen=True, kw_only=True):
    """A request about one user, or all users if `user` is empty. `with_roles` includes each user's roles."""

    user: str
    with_roles: bool = False


class NewUserRequest(UserRequest, frozen=True, kw_only=True):
    """Creates a user with an initial password."""

    password: str
    description: str = ""

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.user!r})"


class PasswordRequest(NewUserRequest, frozen=True, kw_only=True):
    """Changes a password; `old_password` is the current one.

    An empty description keeps the existing one. A request with a description and no passwords changes only that.
    """

    old_password: str
    is_reset: bool = False
    """Set by access control: the old password is not checked."""

    __repr__ = NewUserRequest.__repr__


# --- indexes --------------------------------------------------------------------------------------------------------
class CreateIndexRequest(CollectionRequest, frozen=True, kw_only=True):
    """Creates an index. `params` is extra_params with the nested JSON `params` flattened into it."""

    field: str
    index_name: str = ""
    params: dict[str, str] = {}


class IndexRequest(CollectionRequest, frozen=True, kw_only=True):
    """Describes or drops indexes, selected by name, by field, or all."""

    field: str = ""
    index_name: str = ""


class IndexReply(msgspec.Struct, frozen=True, kw_only=True):
    """An index's definition and build progress."""

    index_id: int
    name: str
    field_name: str
    params: dict[str, str]
    indexed_rows: int
    total_rows: int
    pending_rows: int
    state: IndexStatus
    fail_reason: str = ""


# --- writes ---------------------------------------------------------------------------------------------------------
class IncomingField(msgspec.Struct, frozen=True, kw_only=True):
    """One column of a write request.

    `column` has one entry per row (compact nullable payloads are already expanded); `column.valid` is None if no
    validity was sent. Dense vectors have shape (rows, width) in the type's storage dtype.
    """

    name: str
    data_type: DataType
    column: Column
    element_type: DataType = DataType.NONE
    dimension: int = 0
    is_dynamic: bool = False


class FieldOperation(IntEnum):
    """What a partial upsert does with a field's values, numbered as on the wire."""

    REPLACE = 0
    APPEND = 1
    REMOVE = 2
    REPLACE_AT = 3
    """Replaces only the value at a path within the field."""


class FieldUpdate(msgspec.Struct, frozen=True):
    """The operation to apply to a field. `path` is the location for REPLACE_AT."""

    field: str
    operation: FieldOperation
    path: str = ""


class Comparison(IntEnum):
    """How a sent version must compare to the stored one, numbered as on the wire."""

    GREATER = 1
    GREATER_OR_EQUAL = 2


class MissingRow(IntEnum):
    """What a conditional upsert does with a key that does not exist, numbered as on the wire."""

    INSERT = 0
    SKIP = 1
    REFUSE = 2


class WriteCondition(msgspec.Struct, frozen=True):
    """A row is written only if its sent integer `field` satisfies `comparison` against the stored value."""

    field: str
    comparison: Comparison
    missing: MissingRow = MissingRow.INSERT


class InsertRequest(RowRequest, frozen=True, kw_only=True):
    """An insert or upsert. `schema_timestamp` is 0 if not sent. `updates` and `condition` apply to partial upserts."""

    partition: str = ""
    fields: tuple[IncomingField, ...] = ()
    row_count: int = 0
    schema_timestamp: int = 0
    partial_update: bool = False
    updates: tuple[FieldUpdate, ...] = ()
    condition: WriteCondition | None = None
    keeps_keys: bool = False
    keeps_outputs: bool = False
    """For both, see `nodes.proxy.writes.supplied_values`."""
    keeping_denied_to: str = ""
    """Set by access control to the user, if the request has one of these options without the privilege."""
    keeps_hidden_keys: bool = False
    """Whether a dynamic key may have a field's name, as one that was stored before the field was added."""

    @property
    def is_partial(self) -> bool:
        """Whether omitted fields keep their values: set by `partial_update`, implied by `updates` or `condition`."""
        return (
            self.partial_update
            or self.condition is not None
            or bool(self.updates and any(one.operation for one in self.updates))
        )


class DeleteRequest(RowRequest, frozen=True, kw_only=True):
    """Deletes by filter expression. pymilvus turns a list of ids into `pk in [...]`."""

    partition: str = ""
    filter: str = ""
    templates: dict[str, Any] = {}
    consistency_level: ConsistencyLevel = ConsistencyLevel.STRONG


class MutationReply(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a write.

    `keys` are in row order (None for a delete by filter). `timestamp` is used by Session reads. For a conditional
    upsert, `written` tells which rows were written, and `keys` covers only those.
    """

    keys: Column | None
    written: np.ndarray | None = None
    insert_count: int = 0
    delete_count: int = 0
    upsert_count: int = 0
    timestamp: int = 0
    is_by_keys: bool = False
    """Whether the filter of a delete was only a list of primary keys."""


# --- reads ----------------------------------------------------------------------------------------------------------
class Consistency(msgspec.Struct, frozen=True):
    """The consistency options as sent. `use_default` selects the collection's level."""

    level: ConsistencyLevel = ConsistencyLevel.BOUNDED
    guarantee_timestamp: int = 0
    use_default: bool = False


class FunctionScore(msgspec.Struct, frozen=True):
    """Functions that rescore hits, and the parameters for combining them, as sent."""

    functions: tuple[FunctionSchema, ...]
    params: dict[str, str] = {}


class ChainOperation(msgspec.Struct, frozen=True, kw_only=True):
    """One function chain operation as sent.

    `function` takes the columns named in `arguments` and the `constants`, and is configured by `function_params`.
    """

    name: str
    params: dict[str, Any] = {}
    outputs: tuple[str, ...] = ()
    function: str = ""
    arguments: tuple[str, ...] = ()
    constants: tuple[Any, ...] = ()
    function_params: dict[str, Any] = {}


class FunctionChain(msgspec.Struct, frozen=True):
    """Operations to apply to the hits of a search at the given `stage`."""

    stage: int
    operations: tuple[ChainOperation, ...]


class NamedOrder(msgspec.Struct, frozen=True):
    """A sort key by name; `direction` is asc or desc."""

    name: str
    direction: str = "asc"
    nulls_first: bool = False


class BucketMetric(msgspec.Struct, frozen=True):
    """A per-bucket aggregate: `function` over a field or `_score` of the bucket's hits. The field `*` counts hits."""

    alias: str
    function: str
    field: str


class BucketLevel(msgspec.Struct, frozen=True, kw_only=True):
    """One level of a bucket aggregation: hits are bucketed by equal values of `fields`.

    `size` buckets are kept per parent bucket, sorted by `order` (`_count`, `_key` or a metric). Each returns `top_hits`
    hits (None: no hits), sorted by fields or `_score`. The search looks for at least `search_size` buckets.
    """

    fields: tuple[str, ...]
    size: int
    search_size: int = 0
    metrics: tuple[BucketMetric, ...] = ()
    order: tuple[NamedOrder, ...] = ()
    top_hits: int | None = None
    sort: tuple[NamedOrder, ...] = ()


class SearchRequest(RowRequest, frozen=True, kw_only=True):
    """A vector search.

    `queries` is an (n, width) array in the placeholder's storage dtype, and `query_type` is its vector type. With
    `ids`, the stored vectors of those rows are the queries instead. `params` is search_params as sent (string to
    string), with the JSON inside `params` left unparsed. `highlighter` holds the highlighting parameters, or None.
    `aggregation` lists the bucket levels to return instead of hits.
    """

    queries: np.ndarray
    query_type: DataType
    ids: Column | None = None
    partitions: tuple[str, ...] = ()
    filter: str = ""
    templates: dict[str, Any] = {}
    output_fields: tuple[str, ...] = ()
    params: dict[str, str] = {}
    query_count: int = 0
    consistency: Consistency = Consistency()
    function_score: FunctionScore | None = None
    highlighter: dict[str, str] | None = None
    aggregation: tuple[BucketLevel, ...] = ()
    chains: tuple[FunctionChain, ...] = ()


class HybridSearchRequest(RowRequest, frozen=True, kw_only=True):
    """Several searches whose hits are fused.

    `rank_params` is as sent. The partitions, output fields and consistency of the individual searches are ignored.
    """

    requests: tuple[SearchRequest, ...]
    rank_params: dict[str, str] = {}
    function_score: FunctionScore | None = None
    chains: tuple[FunctionChain, ...] = ()
    partitions: tuple[str, ...] = ()
    output_fields: tuple[str, ...] = ()
    consistency: Consistency = Consistency()


class QueryRequest(RowRequest, frozen=True, kw_only=True):
    """A scalar query. `params` is query_params as sent."""

    partitions: tuple[str, ...] = ()
    filter: str = ""
    templates: dict[str, Any] = {}
    output_fields: tuple[str, ...] = ()
    params: dict[str, str] = {}
    consistency: Consistency = Consistency()


class OutgoingField(msgspec.Struct, frozen=True):
    """A result column and its field schema (a synthetic INT64 field for `count(*)`)."""

    field: FieldSchema
    column: Column
    is_computed: bool = False
    """Whether it is no stored field. Brackets in its name then mean no struct array, and its JSON holds scalars."""


class FieldHighlights(msgspec.Struct, frozen=True):
    """The highlighted fragments of one field, for each hit."""

    field: str
    fragments: tuple[tuple[str, ...], ...]


class BucketsReply(msgspec.Struct, frozen=True, kw_only=True):
    """The buckets of one aggregation level, grouped by parent.

    `per_parent` (int64) is the number of buckets under each parent bucket, or under each query at the top level.
    `counts` is the number of hits in each bucket. Metrics are named by their aliases. `per_bucket` is the number of top
    hits of each bucket, described by `hit_keys`, `scores` and `fields`.
    """

    per_parent: np.ndarray
    keys: tuple[OutgoingField, ...]
    counts: np.ndarray
    metrics: tuple[OutgoingField, ...]
    per_bucket: np.ndarray
    hit_keys: Column
    scores: np.ndarray
    fields: tuple[OutgoingField, ...]


class SearchReply(msgspec.Struct, frozen=True, kw_only=True):
    """The hits of all queries, concatenated. `counts` (n,) int64 is the number of hits per query.

    `elements` (hits,) int64 is each hit's array index in an element-level search. `groups` has one column of group
    values per grouping field. `buckets` has one entry per aggregation level; an aggregation returns no top-level hits.
    """

    collection: str
    primary_field: str
    counts: np.ndarray
    keys: Column
    scores: np.ndarray
    fields: tuple[OutgoingField, ...] = ()
    output_fields: tuple[str, ...] = ()
    groups: tuple[OutgoingField, ...] = ()
    elements: np.ndarray | None = None
    session_timestamp: int = 0
    searched_row_count: int = 0
    iterator_token: str = ""
    iterator_last_bound: float = 0.0
    highlights: tuple[FieldHighlights, ...] = ()
    buckets: tuple[BucketsReply, ...] = ()
    recalls: np.ndarray | None = None
    """Each query's recall, float32 (n,), if the search set `enable_recall_calculation`."""
    searched_texts: tuple[str, ...] = ()
    """Each query's text as BM25 searched for it, if the search named `correct_typos` or `$query`."""


class QueryReply(msgspec.Struct, frozen=True, kw_only=True):
    """The columns of the matching rows, including the primary key.

    For an element-level filter on a struct array, `element_positions` holds the indexes of each row's matching elements
    (large_list of int64).
    """

    collection: str
    primary_field: str
    fields: tuple[OutgoingField, ...]
    output_fields: tuple[str, ...]
    session_timestamp: int = 0
    element_places: Column | None = None


class EndLeaseRequest(CollectionRequest, frozen=True, kw_only=True):
    """Ends one reader's hold, or else all holds of the lease whose first timestamp is `lease_id`."""

    hold_id: str = ""
    lease_id: int = 0


# --- flush and compaction -------------------------------------------------------------------------------------------
class FlushRequest(Request, frozen=True, kw_only=True):
    """Seals everything written so far in these collections, or in the whole database if none is named."""

    collections: tuple[str, ...] = ()
    authorized_ids: tuple[int, ...] = ()
    """Set by access control: `CollectionRequest.authorized_id` for each of `collections`."""


class FlushedCollection(msgspec.Struct, frozen=True):
    """The flush result of one collection. The flush covers all writes up to `timestamp`.

    `segment_ids` lists the segments sealed by or before the call, plus the negated collection id while some rows are
    still being sealed.
    """

    collection: str
    segment_ids: tuple[int, ...]
    timestamp: int
    sealed_at_s: int


class FlushStateRequest(CollectionRequest, frozen=True, kw_only=True):
    """Asks whether everything up to `timestamp` is sealed (0: everything that a flush requested).

    Without a collection, it asks about the `segment_ids` of a `FlushedCollection`.
    """

    timestamp: int = 0
    segment_ids: tuple[int, ...] = ()
    includes_handoff: bool = False
    """Whether reads of a loaded collection must also have switched to the sealed segments."""


class CompactRequest(CollectionRequest, frozen=True, kw_only=True):
    """Compacts all segments now into a few large ones without deleted rows.

    `major` repartitions all rows by the clustering key, if there is one. `deletes_only` rewrites only segments that may
    have newly deleted rows. `target_bytes` is the approximate maximum size of a new segment (0: the usual maximum).
    """

    major: bool = False
    deletes_only: bool = False
    target_bytes: int = 0


class CompactReply(msgspec.Struct, frozen=True):
    """The started compaction. The id is -1 and the plan count 0 if there is nothing to compact."""

    compaction_id: int
    plan_count: int


class CompactionState(msgspec.Struct, frozen=True):
    """A compaction's plan counts by state. `merges` lists (source segment ids, target segment id)."""

    state: CompactionStatus
    executing: int = 0
    completed: int = 0
    failed: int = 0
    merges: tuple[tuple[tuple[int, ...], int], ...] = ()


class SegmentInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One segment for GetPersistentSegmentInfo and GetQuerySegmentInfo."""

    segment_id: int
    collection_id: int
    partition_id: int
    row_count: int
    state: SegmentStatus
    index_name: str = ""
    index_id: int = 0
    memory_bytes: int = 0
    node_id: int = 1
    vchannel: str = ""
