"""The RPC interfaces between roles: one protocol per role, and the structs that its calls take and return.

`Frontend` is the proxy's interface to `wire/`. `Coordinator`, `Streaming`, `Query` and `Data` are the other roles.
`ProxyCache` is what the coordinator calls on a proxy, and `Process` is served by every cluster process.

The roles can share one process or each run in their own, and a call means the same either way. So arguments and results
are limited to what `codec` can serialize: frozen structs, arrays, tuples, strings and numbers. Errors are
`ElanusError`s, whose class and message reach the caller.

A call's decorator (`call_traits`) says whether it may be retried after a lost reply. An undecorated call must not be.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Protocol

import msgspec
import numpy as np

from elanus.access.api_keys import NewKeyRequest
from elanus.access.policy import ApiKey, Policy
from elanus.access.restore import PolicyChange
from elanus.meta.integrity import FileDamage
from elanus.model.channel import Position
from elanus.model.columns import Batch, Column
from elanus.model.file_resources import FileResource
from elanus.model.history import LeaseReply, LeaseRequest
from elanus.model.index import IndexDefinition, Warmup
from elanus.model.name_changes import NameChanges
from elanus.model.properties import DENIABLE, DENIAL_PROPERTY, is_enabled
from elanus.model.reads import Hits, QueryResult, ShardRead, VectorQuery
from elanus.model.requests import (
    AliasReply,
    AliasRequest,
    AlterPropertiesRequest,
    CollectionReply,
    CollectionRequest,
    CompactionState,
    CompactReply,
    CompactRequest,
    CreateCollectionRequest,
    CreateIndexRequest,
    DatabaseReply,
    DatabaseRequest,
    DeleteRequest,
    FlushedCollection,
    FlushRequest,
    FlushStateRequest,
    HybridSearchRequest,
    IndexReply,
    IndexRequest,
    InsertRequest,
    ListCollectionsRequest,
    LoadRequest,
    LoadState,
    MutationReply,
    NewUserRequest,
    PartitionRemovals,
    PartitionReply,
    PartitionRequest,
    PartitionsRequest,
    PasswordRequest,
    QueryReply,
    QueryRequest,
    RenameCollectionRequest,
    SearchReply,
    SearchRequest,
    SegmentInfo,
)
from elanus.model.resource_groups import (
    CreateResourceGroupRequest,
    MoveSegmentsRequest,
    ReplicaReply,
    ResourceGroupReply,
    ResourceGroupRequest,
    TransferNodesRequest,
    TransferReplicasRequest,
    UpdateResourceGroupsRequest,
)
from elanus.model.row_edits import EditReply, EditRequest
from elanus.model.schema import CollectionSchema
from elanus.model.segment import Cells, DeleteFile, DeletionVector, IndexFile, Manifest, SegmentEntry, StagedOutputs
from elanus.model.timestamp import compose
from elanus.model.ttl import Expiry
from elanus.model.wal_records import DdlOperation, ShardChange
from elanus.model.write_ids import WriteId
from elanus.nodes.protocols.backup import CoordinatorBackupCalls, StreamingBackupCalls
from elanus.nodes.protocols.balancing import BalanceControl
from elanus.nodes.protocols.call_traits import Effect, call, idempotent, reads
from elanus.nodes.protocols.data_management import (
    Erasures,
    ImportJobs,
    ImportTasks,
    Jobs,
    Leases,
    SchemaChanges,
    Snapshots,
)
from elanus.nodes.protocols.dormancy import CollectionWaking, ShardUseSource
from elanus.nodes.protocols.explain import Explaining
from elanus.nodes.protocols.health import ConditionSource, StoreHealth
from elanus.nodes.protocols.monitoring import Monitoring, StoreMonitoring, WalUsageSource
from elanus.nodes.protocols.reads import SegmentRead, SegmentReading, ShardReading
from elanus.nodes.protocols.row_policies import RowAccessSource, RowPolicyCalls
from elanus.quotas.rates import Quota
from elanus.quotas.storage import StoredSize

__all__ = ["Hits", "QueryResult", "SegmentRead", "ShardChange", "ShardRead", "VectorQuery"]


# --- client-facing calls --------------------------------------------------------------------------------------------
class DdlCalls(Erasures, ImportJobs, Jobs, Leases, RowPolicyCalls, SchemaChanges, Snapshots, Protocol):
    """DDL calls on collections, partitions, indexes and so on.

    A proxy validates and forwards them to the coordinator.
    """

    @idempotent
    async def create_collection(self, request: CreateCollectionRequest) -> None: ...
    @idempotent
    async def drop_collection(self, request: CollectionRequest) -> None: ...
    @reads
    async def list_collections(self, request: ListCollectionsRequest) -> tuple[CollectionReply, ...]: ...
    async def rename_collection(self, request: RenameCollectionRequest) -> None: ...
    async def alter_collection(self, request: AlterPropertiesRequest) -> None: ...
    async def truncate_collection(self, request: CollectionRequest) -> None: ...
    @idempotent
    async def load(self, request: LoadRequest) -> None: ...
    @idempotent
    async def release(self, request: PartitionsRequest) -> None: ...
    @reads
    async def load_state(self, request: PartitionsRequest) -> LoadState: ...
    @idempotent
    async def create_partition(self, request: PartitionRequest) -> None: ...
    @idempotent
    async def drop_partition(self, request: PartitionRequest) -> None: ...
    @idempotent
    async def create_alias(self, request: AliasRequest) -> None: ...
    @idempotent
    async def alter_alias(self, request: AliasRequest) -> None: ...
    @idempotent
    async def drop_alias(self, request: AliasRequest) -> None: ...
    @reads
    async def describe_alias(self, request: AliasRequest) -> AliasReply: ...
    @reads
    async def list_aliases(self, request: CollectionRequest) -> tuple[AliasReply, ...]: ...
    async def create_database(self, request: DatabaseRequest) -> None: ...
    async def drop_database(self, request: DatabaseRequest) -> None: ...
    @reads
    async def list_databases(self) -> tuple[DatabaseReply, ...]: ...
    @reads
    async def stored_sizes(self) -> tuple[StoredSize, ...]: ...
    async def alter_database(self, request: DatabaseRequest) -> None: ...
    @idempotent
    async def create_index(self, request: CreateIndexRequest) -> None: ...
    @reads
    async def describe_index(self, request: IndexRequest) -> tuple[IndexReply, ...]: ...
    @idempotent
    async def drop_index(self, request: IndexRequest) -> None: ...
    @reads
    async def replicas(self, request: CollectionRequest) -> tuple[ReplicaReply, ...]: ...
    @idempotent
    async def create_resource_group(self, request: CreateResourceGroupRequest) -> None: ...
    @idempotent
    async def update_resource_groups(self, request: UpdateResourceGroupsRequest) -> None: ...
    @idempotent
    async def drop_resource_group(self, request: ResourceGroupRequest) -> None: ...
    @reads
    async def describe_resource_group(self, request: ResourceGroupRequest) -> ResourceGroupReply: ...
    @reads
    async def list_resource_groups(self) -> tuple[str, ...]: ...
    async def transfer_nodes(self, request: TransferNodesRequest) -> None: ...
    async def transfer_replicas(self, request: TransferReplicasRequest) -> None: ...
    @call(Effect.MORE, lasts=True)
    async def move_segments(self, request: MoveSegmentsRequest) -> None:
        """Return once the segments are served from their new nodes."""
        ...

    @idempotent
    async def compact(self, request: CompactRequest) -> CompactReply: ...
    @reads
    async def compaction_state(self, compaction_id: int) -> CompactionState: ...
    @reads
    async def compaction_tasks(self, request: CollectionRequest) -> CompactionState:
        """Return the count of a collection's running merges, manual or automatic, and their recent results."""
        ...

    @reads
    async def policy(self) -> Policy:
        """Return the current RBAC policy."""
        ...

    async def change_policy(self, request: PolicyChange) -> None:
        """Change the RBAC policy. On return, every proxy enforces the new one."""
        ...


class Restriction(msgspec.Struct, frozen=True):
    """A restriction on all clients: its Milvus name (such as `DenyToWrite`) and the reason."""

    state: str
    reason: str


class Frontend(DdlCalls, Monitoring, Explaining, Protocol):
    """The proxy's interface to `wire/`: one method per request type, for both gRPC and REST.

    A rejected request raises an `ElanusError`.
    """

    @reads
    async def admit(self, quota: Quota, request: Any) -> None:
        """Charge a call against its quotas before running it. Raises RateLimitError or DeniedError."""
        ...

    @reads
    async def describe_collection(self, request: CollectionRequest) -> CollectionReply: ...
    @reads
    async def collection_row_count(self, request: CollectionRequest) -> int: ...

    @reads
    async def list_partitions(self, request: PartitionsRequest) -> tuple[PartitionReply, ...]: ...
    @reads
    async def partition_row_count(self, request: PartitionRequest) -> int: ...

    @reads
    async def describe_database(self, request: DatabaseRequest) -> DatabaseReply: ...

    @idempotent
    async def add_file_resource(self, request: FileResource) -> None: ...
    @idempotent
    async def remove_file_resource(self, request: FileResource) -> None: ...
    @reads
    async def list_file_resources(self) -> tuple[FileResource, ...]: ...
    @reads
    async def resolve_analyzer(self, parameters: str) -> str:
        """Check `analyzer_params` and return them with the content of the file resources that they name."""
        ...

    async def create_user(self, request: NewUserRequest) -> None: ...
    async def update_user(self, request: PasswordRequest) -> None:
        """Change a user's password, or only the description if no password is given."""
        ...

    async def create_key(self, request: NewKeyRequest) -> tuple[ApiKey, str]:
        """Create an API key. Return it and its token, which is not stored."""
        ...

    @call(Effect.MORE)
    async def insert(self, request: InsertRequest) -> MutationReply: ...
    @call(Effect.MORE)
    async def upsert(self, request: InsertRequest) -> MutationReply: ...
    @call(Effect.MORE)
    async def delete(self, request: DeleteRequest) -> MutationReply: ...
    @call(Effect.MORE)
    async def edit_rows(self, request: EditRequest) -> EditReply: ...
    @reads
    async def search(self, request: SearchRequest) -> SearchReply: ...
    @reads
    async def hybrid_search(self, request: HybridSearchRequest) -> SearchReply: ...
    @reads
    async def query(self, request: QueryRequest) -> QueryReply: ...

    @idempotent
    async def flush(self, request: FlushRequest) -> tuple[FlushedCollection, ...]: ...
    @reads
    async def flush_state(self, request: FlushStateRequest) -> bool: ...
    @reads
    async def list_segments(self, request: CollectionRequest) -> tuple[SegmentInfo, ...]: ...
    @reads
    async def allocate_timestamp(self) -> int: ...
    async def allocate_client_id(self) -> int: ...
    @reads
    async def unhealthy_reasons(self) -> tuple[str, ...]: ...
    @reads
    async def restrictions(self) -> tuple[Restriction, ...]: ...


# --- coordinator ----------------------------------------------------------------------------------------------------
class ShardRoute(msgspec.Struct, frozen=True):
    """A shard's location: `node_id` owns its channel (0: no owner now), and `followers` also serve reads."""

    vchannel: str
    pchannel: str
    node_id: int
    followers: tuple[int, ...] = ()


def denials(properties: Mapping[str, str]) -> tuple[str, ...]:
    """Return the entries of `DENIABLE` that a database's properties deny."""
    return tuple(what for what in DENIABLE if is_enabled(properties, DENIAL_PROPERTY + what))


class CollectionView(msgspec.Struct, frozen=True, kw_only=True):
    """Everything a proxy needs to know about a collection, cached until the coordinator invalidates it."""

    description: CollectionReply
    shards: tuple[ShardRoute, ...]
    indexes: tuple[IndexDefinition, ...]
    loaded_partition_ids: tuple[int, ...] | None = None
    """None if not loaded. A fully loaded collection includes partitions created later."""
    loaded_field_ids: tuple[int, ...] = ()
    """The loaded fields, or empty if all are loaded."""
    denied: tuple[str, ...] = ()
    """Which of `DENIABLE` the database denies."""
    quota_note: str = ""
    """If a disk quota is reached: the lease that holds space, for the error."""
    replica_count: int = 0
    has_history: bool = False
    removals: PartitionRemovals = PartitionRemovals()
    name_changes: NameChanges = NameChanges()
    released_at: dict[int, int] = {}
    """See `meta.records.LoadRecord`."""
    retention_ms: int | None = None
    """How long dead rows stay readable; None if the coordinator is of an earlier release."""
    erased_timestamp: int = 0
    reads_changed_at: int = 0
    """A read at a lower timestamp needs the definition of its own time."""
    key_floor: int = 0
    """The lowest short key that a proxy may draw for it; 0 if its automatic keys are ids."""
    replaces_in_partition: bool = False
    """See `meta.records.Collection`."""

    def retained_from(self, now_ms: int) -> int:
        """Return the timestamp at which the retention period starts."""
        if self.retention_ms is None:
            return 0
        return max(self.erased_timestamp, compose(max(0, now_ms - self.retention_ms)))


class Range(msgspec.Struct, frozen=True):
    """The integers n with first <= n < end."""

    first: int
    end: int


POLICY_TTL_S: Final = 25.0
"""How long a proxy trusts its RBAC policy after the last refresh; afterwards it rejects every call.

It exceeds the coordinator's failover time, and bounds how long a revocation may block.
"""


class Coordinator(
    DdlCalls,
    RowAccessSource,
    CoordinatorBackupCalls,
    StoreHealth,
    StoreMonitoring,
    BalanceControl,
    CollectionWaking,
    Protocol,
):
    """The coordinator: runs DDL, allocates ids and timestamps, and decides which node serves what.

    One is active at a time; standbys reject every call.
    """

    @reads
    async def describe(self, request: CollectionRequest) -> CollectionView: ...
    @reads
    async def describe_as_of(self, collection_id: int, timestamp: int) -> CollectionView:
        """Like `describe`, with the properties that decided a query's result at that timestamp.

        Raises BadParameterError if they are forgotten, and ReadTimeoutError if a later TTL may have purged its rows.
        """
        ...

    @idempotent
    async def renew_lease(self, request: LeaseRequest) -> LeaseReply:
        """Extend or start the lease on a timestamp, and return once it is stored."""
        ...

    @reads
    async def segments(self, collection_id: int) -> tuple[SegmentInfo, ...]: ...
    @idempotent
    async def allocate_ids(self, count: int) -> Range: ...
    @idempotent
    async def allocate_keys(self, count: int) -> Range:
        """Return unused automatic keys of the short range."""
        ...

    @idempotent
    async def reserve_keys(self, collection_id: int, highest_key: int) -> int:
        """Draw no more short keys up to this one for the collection. Return a bound below which that holds."""
        ...

    @idempotent
    async def allocate_timestamps(self) -> Range:
        """Return a window of timestamps, from now to slightly ahead, that a channel owner may assign to records.

        The coordinator has stored a bound above the window, so it issues only higher timestamps after a restart.
        """
        ...

    @reads
    async def lend_policy(self, node_id: int, known_version: int) -> Policy | None:
        """Return the policy if it is newer than the proxy's `known_version`, else None.

        Either way, the proxy may trust its policy for `POLICY_TTL_S` from when it sent the call.
        """
        ...

    @idempotent
    async def set_first_password(self, password_hash: str) -> None:
        """Set the password of `root` if this store has no RBAC policy yet."""
        ...

    @idempotent
    async def report_failed(self, pchannel: str, term: int) -> None:
        """Report that the owner can no longer append to the channel's WAL, so it is reassigned under a new term."""
        ...

    @call(Effect.SAME, lasts=True)
    async def report_damage(self, collection_id: int, message: str) -> tuple[FileDamage, ...]:
        """Verify the collection's files that an error message names, act on the damage and return it.

        Raises QuarantinedError if the collection is quarantined afterwards.
        """
        ...


# --- streaming node -------------------------------------------------------------------------------------------------
class ShardWrite(msgspec.Struct, frozen=True, kw_only=True):
    """One shard's part of a write request, stored as one WAL record.

    Insert: `batch` with `partition_ids`, int64 of shape (rows,). Delete: `delete_keys`, in `delete_partition_id` or in
    all partitions (0). Upsert: both, with the deletes taking effect just before the inserts. `guard_timestamp` is
    that of a read on which the write depends: it fails with `WriteConflictError` if one of its keys was written since.
    `may_lag`: no TTL or history needs the record's time, so it may be behind the clock while no coordinator responds.
    Of all attempts with one `write_id`, at most one is applied, and the others get its reply or an error.
    """

    vchannel: str
    schema_version: int
    batch: Batch | None = None
    partition_ids: np.ndarray | None = None
    delete_keys: Column | None = None
    delete_partition_id: int = 0
    guard_timestamp: int | None = None
    may_lag: bool = False
    write_id: WriteId | None = None
    is_authorized: bool = False
    """Whether the proxy has applied the row policies, which a protected collection requires."""

    confirmed_version: int = 0
    """A later schema version at which the proxy has resolved the collection's name again."""
    read_timestamp: int = 0
    awaited_version: int = 0
    precedes_swap: bool = False
    """For these three, see `WriteRecord`."""
    after_timestamp: int = 0
    """The record gets a timestamp above this one, which another shard has assigned."""
    reports_conflicts: bool = False
    """Whether a failed guard is reported by `WriteReply.conflicts` instead of an error."""
    edit_pause_s: float = 0.0
    """Gives a guarded delete priority: only edits conflict with it, and after one the shard pauses them this long."""
    analyzers: dict[int, str] = {}
    delete_partition_ids: np.ndarray | None = None
    """For these two, see `WriteRecord`."""

    @property
    def is_edit(self) -> bool:
        """Whether it replaces rows on the strength of a read, as a partial upsert or an update does."""
        return self.guard_timestamp is not None and self.batch is not None and self.delete_keys is not None

    @property
    def is_empty(self) -> bool:
        """Whether it only takes a timestamp."""
        return self.batch is None and self.delete_keys is None

    def touched_keys(self, primary_id: int) -> Column:
        """Return the keys that a guard covers: those that the record deletes, or else those that it inserts."""
        if self.delete_keys is not None:
            return self.delete_keys
        assert self.batch is not None
        return self.batch.columns[primary_id]


class WriteReply(msgspec.Struct, frozen=True):
    """The record's timestamp and position."""

    timestamp: int
    position: Position
    conflicts: np.ndarray | None = None
    """If set, nothing was written: a bool for each of the write's `touched_keys` says whether it fails the guard."""


class FlushReply(msgspec.Struct, frozen=True):
    """All records up to `position`, with timestamps up to `timestamp`, are sealed, or being sealed if `is_sealing`."""

    timestamp: int
    position: Position
    is_sealing: bool = False


class ShardTarget(msgspec.Struct, frozen=True, kw_only=True):
    """Tells a delegator which sealed segments of a shard to serve (`manifest`) and where they are loaded.

    If `loaded` is False, serve nothing and release what is held. If `ready` is False, loading is in progress and reads
    should wait. `locations`: each segment's node per replica. `coordinator_term`: the sender's term.
    """

    manifest: Manifest
    loaded: bool
    ready: bool = True
    locations: dict[int, tuple[int, ...]] = {}
    partition_ids: tuple[int, ...] | None = None
    coordinator_term: int = 0
    quarantine: str = ""
    """Why a collection that should be loaded is not; reads fail with this reason."""
    import_id: int = 0
    """The import that this coordinator last showed in all shards of the collection together. Results carry it."""


class TargetChange(msgspec.Struct, frozen=True, kw_only=True):
    """A `ShardTarget` as its difference from an earlier one, which `base` identifies (`target_changes`).

    `target` has only the new and changed segments and locations. `segment_ids`: int64, all segments in their order.
    `unloaded_ids`: those of them that have lost their location.
    """

    base: tuple[int, str, int]
    target: ShardTarget
    segment_ids: np.ndarray
    unloaded_ids: tuple[int, ...] = ()


class ShardStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A shard's state on a node that serves it.

    `row_counts`: growing rows by partition, not counting deletes. `served_version`: the manifest version of the current
    view (-1: none). `pinned_version`: the oldest version that reads still use. `is_sealing`: a requested flush is
    unfinished. `unfilled_rows`: by field id, the growing rows that were written before a function was added.
    `is_filling`: the last flush was for its size, so more rows are to be expected. `is_searched`: it had a search
    lately.
    """

    vchannel: str
    manifest_version: int
    flushed_through: Position
    flushed_timestamp: int
    row_counts: dict[int, int]
    growing_bytes: int
    served_version: int
    pinned_version: int
    last_timestamp: int
    is_sealing: bool = False
    unfilled_rows: dict[int, int] = {}
    has_unflushed_deletes: bool = False
    is_filling: bool = False
    is_searched: bool = False
    search_age_s: float | None = None
    """The time since its last vector search on this node; None if it had none."""


class Streaming(StreamingBackupCalls, ShardReading, ConditionSource, WalUsageSource, ShardUseSource, Protocol):
    """A streaming node.

    It is the only writer of the WALs of the pchannels that it owns. It is also their shards' delegator: reads of a
    shard go to it, and it calls query nodes for the sealed segments.
    """

    @call(Effect.SAME, lasts=True)
    async def assign(self, pchannel: str, term: int) -> None:
        """Become the channel's owner in `term`: open the WAL and replay it. Idempotent; lower terms are rejected."""
        ...

    @idempotent
    async def resign(self, pchannel: str, term: int) -> None:
        """Stop owning the channel if held at or below `term`."""
        ...

    @call(Effect.SAME, lasts=True)
    async def follow(self, pchannel: str, coordinator_term: int) -> None:
        """Tail the channel's WAL and serve reads of its shards as a follower. Returns once caught up.

        Idempotent, and a no-op on the owner. Raises UnsupportedError if the WAL cannot be shared.
        """
        ...

    @idempotent
    async def unfollow(self, pchannel: str, coordinator_term: int) -> None:
        """Stop following the channel. A no-op on the owner."""
        ...

    @call(Effect.SAME, lasts=True)
    async def apply_change(self, change: ShardChange, coordinator_term: int) -> Position:
        """Log a DDL record and apply it. Raises FencedError if a higher coordinator term was seen."""
        ...

    @call(Effect.SAME, lasts=True)
    async def log_definition(self, definition: DdlOperation, coordinator_term: int) -> None:
        """Log a catalog change, retained until a checkpoint covers it. Raises FencedError like `apply_change`."""
        ...

    @call(Effect.MORE)
    async def write(self, write: ShardWrite) -> WriteReply:
        """Write durably; the rows are readable on return. After OutcomeUnknownError, resend only with a write id."""
        ...

    @idempotent
    async def flush(self, vchannel: str) -> FlushReply:
        """Start sealing everything applied so far."""
        ...

    @call(Effect.SAME, lasts=True)
    async def roll_wal(self, pchannel: str) -> None:
        """Flush the channel's shards, and return once its WAL holds no write that was acknowledged before the call."""
        ...

    @idempotent
    async def set_target(self, target: ShardTarget) -> None:
        """Swap the shard's view to this manifest, all of whose segments are loaded where `locations` says."""
        ...

    @idempotent
    async def change_target(self, change: TargetChange) -> bool:
        """Like `set_target`, unless the shard's last target is not the change's base. Return whether it was."""
        ...

    @reads
    async def status(self, vchannel: str) -> ShardStatus: ...

    @reads
    async def shortage(self) -> str:
        """Return the client-facing reason why the node rejects writes now, or an empty string."""
        ...

    @reads
    async def ping(self) -> tuple[str, ...]:
        """Return the channels that the node owns, including those whose WAL must be reopened before taking writes."""
        ...


# --- query node -----------------------------------------------------------------------------------------------------
class SegmentLoad(msgspec.Struct, frozen=True, kw_only=True):
    """Load the segments of `manifest`, or update loaded ones with its indexes and deletes.

    `manifest` is the shard's, reduced to these segments; its delete files apply above each segment's `deletes_through`.
    `in_memory` (index ids) and `in_memory_fields` (vector field ids) are read into memory instead of being
    memory-mapped. `metrics`: the metric for searching each vector field until its index is built. `field_warmup` and
    `index_warmup`: by id, when evictable files are fetched into the cache (`model.index.Warmup`). `coordinator_term` is
    0 if a delegator sends this.
    """

    schema: CollectionSchema
    manifest: Manifest
    in_memory: tuple[int, ...] = ()
    in_memory_fields: tuple[int, ...] = ()
    metrics: dict[int, str] = {}
    field_warmup: dict[int, Warmup] = {}
    index_warmup: dict[int, Warmup] = {}
    coordinator_term: int = 0
    load_id: int = 0
    """Changes when the collection is released and loaded again, and survives restarts."""
    is_failover: bool = False
    """Whether reads of the collection wait for this load, which therefore does not wait for warmup."""
    cold_fields: tuple[int, ...] = ()
    """The ids of the fields whose index has warmup disabled, also if it is not built yet."""
    is_move: bool = False
    """Whether another node serves the one segment meanwhile. Only a failover of that segment ends its warmup early."""


class DeleteRange(msgspec.Struct, frozen=True, kw_only=True):
    """A shard's deletes with after < position <= through, as parallel arrays in WAL order. Partition 0 means all."""

    vchannel: str
    after: Position
    through: Position
    keys: Column
    timestamps: np.ndarray
    partition_ids: np.ndarray
    candidate_ids: tuple[int, ...] | None = None
    """The only segments that may hold one of the keys; None if unknown."""
    read_timestamps: np.ndarray | None = None


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The segments on a query node and its memory use.

    By segment id: the WAL position of the applied deletes, the index ids and the size in bytes. `memory_bytes` is
    estimated by `segment.memory_estimate`.
    """

    segments: dict[int, Position]
    indexes: dict[int, tuple[int, ...]]
    sizes: dict[int, int] = {}
    memory_bytes: int
    memory_bytes_max: int = 0
    deleted: dict[int, int] = {}
    """The deleted rows of each segment that has any."""
    loading: tuple[int, ...] = ()
    """The collections whose segments the node is loading."""
    cold_bytes: int = 0
    """The part of `memory_bytes` that stays in the object store, because it has no warmup and no read needed it."""
    is_beyond_memory: bool = False
    """Whether the vectors and their indexes exceed the page cache, so that searches read vectors from disk."""
    fetched_cold_bytes: dict[int, int] = {}
    """By segment, the part of `memory_bytes` that has no warmup, but that reads have fetched."""
    warm_bytes: int = 0
    """The size of the files that warmup is to keep in the disk cache."""
    cache_bytes_max: int = 0
    """How much of its disk cache the node can fill with those; 0 if it has none."""
    code_bytes: int = 0
    """The cache in which the two-bit codes of the node's graphs stay, beside the blocks that searches read."""
    graph_bytes: int = 0
    """The cache in which those graphs stay whole."""

    @property
    def resident_bytes(self) -> int:
        """What the node holds, or would hold if its cache were large enough for its warmup."""
        return self.memory_bytes - self.cold_bytes


class Query(SegmentReading, Protocol):
    """A query node: serves memory-mapped sealed segments."""

    @call(Effect.SAME, lasts=True)
    async def load(self, load: SegmentLoad) -> None:
        """Load all the segments. Idempotent; after an error some of them may be loaded."""
        ...

    @call(Effect.SAME, lasts=True)
    async def advance(self, load: SegmentLoad, segment_ids: tuple[int, ...], since_version: int) -> tuple[int, ...]:
        """Like `load`, for segments whose entries are omitted because they are as in manifest `since_version`.

        Return those that were not last loaded from that manifest. They need a `load`.
        """
        ...

    @idempotent
    async def release(self, segment_ids: tuple[int, ...], coordinator_term: int) -> None: ...
    @idempotent
    async def apply_deletes(self, deletes: DeleteRange, segment_ids: tuple[int, ...]) -> None: ...
    @call(Effect.NOTHING, lasts=True)
    async def scrub(self, segment_id: int, bytes_per_s: int) -> None:
        """Verify the open files of a loaded segment again.

        Releases the segment and raises CorruptedError or ObjectNotFoundError if one is damaged or missing.
        """
        ...

    @reads
    async def key_filter(self, segment_id: int) -> np.ndarray:
        """Return the Bloom filter of a loaded segment's keys (`segment.key_filter`). Raises SegmentNotFoundError."""
        ...

    @reads
    async def list_cached_files(self) -> tuple[int, ...]:
        """Return the fingerprints (`objects.cache.fingerprint_key`) of the largest files in the node's disk cache."""
        ...

    @reads
    async def status(self) -> NodeStatus: ...


# --- data node ------------------------------------------------------------------------------------------------------
class BuildTask(msgspec.Struct, frozen=True, kw_only=True):
    """Build one index over one segment. `token` goes into the file's name.

    If the segment is the output of an uncommitted merge, the build may start from an index of its `inputs`.
    """

    vchannel: str
    collection_id: int
    entry: SegmentEntry
    definition: IndexDefinition
    schema: CollectionSchema
    token: str
    inputs: tuple[SegmentEntry, ...] = ()
    allows_column_graph: bool = False
    """Always sent as true: a data node of 0.9.0 would otherwise not write the files of `index.graphs.column_graph`."""
    allows_sign_codes: bool = False
    """Likewise, for the files of `index.sign_codes`."""
    size_ratio: float = 1.0
    """The segment's size over `segment.segment_bytes_max`."""
    is_long: bool = False
    is_join: bool = False
    """See `CompactTask`."""


class CompactTask(msgspec.Struct, frozen=True, kw_only=True):
    """Merge `inputs`, segments of one partition in `manifest`, into at most one segment per entry of `output_ids`.

    Applies the manifest's deletes, and purges rows deleted before `purge_before`, written before `expire_before`, or
    expired by `expiry`. Rows are range-partitioned by field `clustered_by` (0: the primary key), or by `cells`.
    """

    collection_id: int
    manifest: Manifest
    inputs: tuple[int, ...]
    output_ids: tuple[int, ...]
    schema: CollectionSchema
    purge_before: int
    expire_before: int
    token: str
    clustered_by: int = 0
    expiry: Expiry | None = None
    cells: Cells | None = None
    format_max: int = 1
    """The newest format in which segments may be written. Always sent, or a data node of 0.9.0 would write format 1."""
    only_for_deletes: bool = False
    """If set and no delete file of the manifest hits an input, nothing is written, and the inputs are returned."""
    is_long: bool = False
    """Whether the task is part of a long merge, which yields the cores, and which `Data.stop_task` can stop."""
    is_join: bool = False
    """Whether that is a join, which also yields its memory: it raises TooLargeError as soon as a task has to wait."""


class ReplacingRows(msgspec.Struct, frozen=True):
    """Imported `segments` whose keys delete the rows up to `timestamp`, in a manifest that is flushed `through`."""

    segments: tuple[SegmentEntry, ...]
    timestamp: int
    through: Position
    staged_at: int = 0
    """If set, deletes by key apply to the imported rows from this timestamp on. A row that they hide replaces none."""


class ResolveDeletesTask(msgspec.Struct, frozen=True, kw_only=True):
    """Find the rows of `segments` that the consecutive delete `files` hide, and write them as deletion vectors."""

    collection_id: int
    vchannel: str
    primary_id: int
    files: tuple[DeleteFile, ...]
    segments: tuple[SegmentEntry, ...]
    token: str
    replacing: ReplacingRows | None = None
    """If set, only the segments in which it replaces a row get vectors."""


class VerifyTermsTask(msgspec.Struct, frozen=True, kw_only=True):
    """Analyze a segment's texts again. `analyzers` has the output fields to compare, with the expected fingerprints."""

    entry: SegmentEntry
    schema: CollectionSchema
    analyzers: dict[int, str]


class StageOutputsTask(msgspec.Struct, frozen=True, kw_only=True):
    """Compute the function output `field_id` for the `row_count` rows of a segment that follow its staged ones."""

    manifest: Manifest
    segment_id: int
    field_id: int
    row_count: int
    schema: CollectionSchema
    token: str


UNLIMITED_BYTES: Final = 1 << 62


class TaskRoom(msgspec.Struct, frozen=True, kw_only=True):
    """What a task can have on a data node, and what its memory depends on there."""

    size_bytes: int
    """The largest reservation of a build that is admitted once other tasks have ended and growing rows are flushed."""
    threads: int
    downloads_files: bool
    """Whether a task's input files take memory, because they are remote and the node has no cache."""
    upload_bytes_max: int
    """The most of a streamed file that the object store holds in memory."""


class Data(ImportTasks, Protocol):
    """A data node: stateless, runs the tasks that it is sent as its memory allows, and only writes new files."""

    @call(Effect.SAME, lasts=True)
    async def build(self, task: BuildTask) -> IndexFile: ...
    @call(Effect.SAME, lasts=True)
    async def compact(self, task: CompactTask) -> tuple[SegmentEntry, ...]:
        """Run a compaction and return the new segments; none if no row survives."""
        ...

    @reads
    async def report_room(self) -> TaskRoom: ...
    @call(Effect.SAME, lasts=True)
    async def stop_task(self, token: str) -> None:
        """Stop the long task with this token, if it runs, and return once it writes no more files.

        An ordinary build of a graph ends at its next step, with UnavailableError.
        """
        ...

    @call(Effect.SAME, lasts=True)
    async def verify_terms(self, task: VerifyTermsTask) -> tuple[int, ...]:
        """Return the ids of the fields whose stored terms differ."""
        ...

    @call(Effect.SAME, lasts=True)
    async def stage_outputs(self, task: StageOutputsTask) -> StagedOutputs: ...
    @call(Effect.SAME, lasts=True)
    async def resolve_deletes(self, task: ResolveDeletesTask) -> dict[int, tuple[DeletionVector, ...]]:
        """Return all vectors of each segment that loses rows, by segment id. The last one is new."""
        ...


# --- proxy, as the coordinator sees it ------------------------------------------------------------------------------
WHOLE_LIMIT: Final = 1_000_000
"""Shares of a rate limit are counted in millionths."""


class ProxyCache(Protocol):
    """Keeps a proxy's caches current. The coordinator calls all proxies before it acknowledges a change."""

    @idempotent
    async def invalidate(self, collection_id: int) -> None:
        """Evict the collection from the cache (0: all collections)."""
        ...

    @idempotent
    async def take_policy(self, policy: Policy) -> None:
        """Use this policy from now on, unless a newer one is known."""
        ...

    @idempotent
    async def forget_row_access(self, previous: int, version: int, collection_id: int, principal: str) -> None:
        """Evict what changed from version `previous` to `version`: the principal's tags, or else the policies."""
        ...

    @idempotent
    async def allot(self, part: int, grows: bool) -> int:
        """Set this proxy's share of every rate limit to `part`/`WHOLE_LIMIT`, and return the resulting share.

        Unless `grows` is set, the share can only shrink.
        """
        ...


# --- every process of a cluster -------------------------------------------------------------------------------------
class ProcessStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of a cluster process.

    `client_address`: where clients reach a proxy. `fault`: why it cannot serve, or empty. `certificates`: expiry times
    in Unix milliseconds, keyed by the setting that names the file. `lets_everybody_in`: it is a proxy that is
    reachable from other machines without authentication.
    """

    role: str
    version: str
    process_id: int
    up_s: float
    resident_bytes: int
    cpu_s: float
    client_address: str = ""
    metrics_port: int = -1
    fault: str = ""
    certificates: dict[str, int] = {}
    lets_everybody_in: bool = False


class Process(Protocol):
    """The interface that every cluster process serves in addition to its role's."""

    @reads
    async def process_status(self) -> ProcessStatus: ...
