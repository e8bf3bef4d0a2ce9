"""What each role offers to the others: a protocol for each role, and the values that its calls take and return.

`Frontend` is what a proxy offers to `wire/`. `Coordinator`, `Streaming`, `Query` and `Data` are the other roles.
`ProxyCache` is what the coordinator calls at a proxy, `Process` what every process of a cluster answers.

All roles can run in one process, or each in its own. So arguments and results are only what `nodes.codec` can turn into
bytes: frozen structs, arrays, tuples, strings and numbers. A call means the same whether it stays in the process or
not. Errors are `ElanusError`s, of which the class and the message arrive.

The decorator above a call (`nodes.traits`) says whether it may be made again when its answer was lost. A call without
one must not be.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Protocol

import msgspec
import numpy as np

from elanus.access.policy import Policy
from elanus.access.restore import PolicyChange
from elanus.meta.integrity import FileDamage
from elanus.model.channel import Position
from elanus.model.columns import Batch, Column
from elanus.model.health import Condition
from elanus.model.index import IndexDefinition, Warmup
from elanus.model.reads import Found, Hits, ShardRead, VectorQuery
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
    ReplicaReply,
    ResourceGroupReply,
    ResourceGroupRequest,
    TransferNodesRequest,
    TransferReplicasRequest,
    UpdateResourceGroupsRequest,
)
from elanus.model.schema import CollectionSchema
from elanus.model.segment import Cells, IndexFile, Manifest, SegmentEntry
from elanus.model.ttl import Expiry
from elanus.model.wal_records import Definition, ShardChange
from elanus.nodes.protocols.backup import BackupKeeping, MomentSharing
from elanus.nodes.protocols.call_traits import Effect, call, reads, repeatable
from elanus.nodes.protocols.imports import ImportJobs, ImportTasks
from elanus.nodes.protocols.reads import SegmentRead, SegmentReading, ShardReading
from elanus.nodes.protocols.schema import SchemaChanges
from elanus.nodes.protocols.snapshots import Snapshots
from elanus.quotas.rates import Quota
from elanus.quotas.storage import StoredSize

__all__ = ["Found", "Hits", "SegmentRead", "ShardChange", "ShardRead", "VectorQuery"]


# --- what a client-facing call offers -------------------------------------------------------------------------------
class Definitions(ImportJobs, SchemaChanges, Snapshots, Protocol):
    """Calls about collections, partitions, indexes and other definitions. A proxy checks them and passes them on to the
    coordinator unchanged."""

    @repeatable
    async def create_collection(self, request: CreateCollectionRequest) -> None: ...
    @repeatable
    async def drop_collection(self, request: CollectionRequest) -> None: ...
    @reads
    async def list_collections(self, request: ListCollectionsRequest) -> tuple[CollectionReply, ...]: ...
    async def rename_collection(self, request: RenameCollectionRequest) -> None: ...
    async def alter_collection(self, request: AlterPropertiesRequest) -> None: ...
    async def truncate_collection(self, request: CollectionRequest) -> None: ...
    @repeatable
    async def load(self, request: LoadRequest) -> None: ...
    @repeatable
    async def release(self, request: PartitionsRequest) -> None: ...
    @reads
    async def load_state(self, request: PartitionsRequest) -> LoadState: ...
    @repeatable
    async def create_partition(self, request: PartitionRequest) -> None: ...
    @repeatable
    async def drop_partition(self, request: PartitionRequest) -> None: ...
    @repeatable
    async def create_alias(self, request: AliasRequest) -> None: ...
    @repeatable
    async def alter_alias(self, request: AliasRequest) -> None: ...
    @repeatable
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
    @repeatable
    async def create_index(self, request: CreateIndexRequest) -> None: ...
    @reads
    async def describe_index(self, request: IndexRequest) -> tuple[IndexReply, ...]: ...
    @repeatable
    async def drop_index(self, request: IndexRequest) -> None: ...
    @reads
    async def replicas(self, request: CollectionRequest) -> tuple[ReplicaReply, ...]: ...
    @repeatable
    async def create_resource_group(self, request: CreateResourceGroupRequest) -> None: ...
    @repeatable
    async def update_resource_groups(self, request: UpdateResourceGroupsRequest) -> None: ...
    @repeatable
    async def drop_resource_group(self, request: ResourceGroupRequest) -> None: ...
    @reads
    async def describe_resource_group(self, request: ResourceGroupRequest) -> ResourceGroupReply: ...
    @reads
    async def list_resource_groups(self) -> tuple[str, ...]: ...
    async def transfer_nodes(self, request: TransferNodesRequest) -> None: ...
    async def transfer_replicas(self, request: TransferReplicasRequest) -> None: ...
    @repeatable
    async def compact(self, request: CompactRequest) -> CompactReply: ...
    @reads
    async def compaction_state(self, compaction_id: int) -> CompactionState: ...
    @reads
    async def compaction_tasks(self, request: CollectionRequest) -> CompactionState:
        """Merges of a collection, whoever wanted them: how many are under way, and what was made lately."""
        ...

    @reads
    async def policy(self) -> Policy:
        """Who may do what, as of now."""
        ...

    async def change_policy(self, request: PolicyChange) -> None:
        """Change something about it; every proxy goes by the new policy when this returns."""
        ...


class Restriction(msgspec.Struct, frozen=True):
    """What everybody is refused now, with Milvus's name of it (`DenyToWrite`), and why."""

    state: str
    reason: str


class Frontend(Definitions, Protocol):
    """What a proxy offers to `wire/`: one method for each kind of request, whatever protocol it came by. A request that
    is refused raises an `ElanusError`."""

    @reads
    async def admit(self, quota: Quota, request: Any) -> None:
        """Count a call of this class against its limits, before it is made. RateLimitError, DeniedError."""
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

    async def create_user(self, request: NewUserRequest) -> None: ...
    async def update_user(self, request: PasswordRequest) -> None:
        """Another password, or without any another description."""
        ...

    @call(Effect.MORE)
    async def insert(self, request: InsertRequest) -> MutationReply: ...
    @call(Effect.MORE)
    async def upsert(self, request: InsertRequest) -> MutationReply: ...
    @call(Effect.MORE)
    async def delete(self, request: DeleteRequest) -> MutationReply: ...
    @reads
    async def search(self, request: SearchRequest) -> SearchReply: ...
    @reads
    async def hybrid_search(self, request: HybridSearchRequest) -> SearchReply: ...
    @reads
    async def query(self, request: QueryRequest) -> QueryReply: ...

    @repeatable
    async def flush(self, request: FlushRequest) -> tuple[FlushedCollection, ...]: ...
    @reads
    async def flush_state(self, request: FlushStateRequest) -> bool: ...
    @reads
    async def list_segments(self, request: CollectionRequest) -> tuple[SegmentInfo, ...]: ...
    @reads
    async def allocate_timestamp(self) -> int: ...
    @reads
    async def unhealthy_reasons(self) -> tuple[str, ...]: ...
    @reads
    async def restrictions(self) -> tuple[Restriction, ...]: ...


# --- coordinator ----------------------------------------------------------------------------------------------------
class ShardPlace(msgspec.Struct, frozen=True):
    """Where to find a shard: `node_id` owns its channel and takes writes and reads (0: no node does now); `followers`
    are other nodes that serve reads."""

    vchannel: str
    pchannel: str
    node_id: int
    followers: tuple[int, ...] = ()


DENIAL_PROPERTY: Final = "database.force.deny."
DENIABLE: Final = ("reading", "writing", "ddl", "collectionDDL", "partitionDDL", "index", "flush", "compaction")
"""What a database's property of this prefix can deny; `ddl` is all that follow it."""


def denials(properties: Mapping[str, str]) -> tuple[str, ...]:
    """Which of them the properties of a database deny."""
    return tuple(what for what in DENIABLE if properties.get(DENIAL_PROPERTY + what, "").lower() == "true")


class CollectionView(msgspec.Struct, frozen=True, kw_only=True):
    """All that a proxy needs to know about a collection. It keeps this until the coordinator tells it to forget it."""

    description: CollectionReply
    shards: tuple[ShardPlace, ...]
    indexes: tuple[IndexDefinition, ...]
    loaded_partition_ids: tuple[int, ...] | None = None
    """None: not loaded. Partitions created after a whole load belong to it."""
    loaded_field_ids: tuple[int, ...] = ()
    """Where only some fields are loaded."""
    denied: tuple[str, ...] = ()
    """Which of `DENIABLE` the database denies."""
    replica_count: int = 0


class Range(msgspec.Struct, frozen=True):
    """Integers first <= n < end."""

    first: int
    end: int


UNHEARD_S_MAX: Final = 25.0
"""So long after it last asked the coordinator, a proxy goes by the rights that it knows; then it refuses everybody.
Longer than it takes to replace a coordinator, and how long the answer to a revocation may have to wait."""


class Coordinator(Definitions, BackupKeeping, Protocol):
    """The coordinator: changes definitions, hands out ids and timestamps, and decides which node serves what. One is
    active at a time; the others refuse every call."""

    @call(Effect.NOTHING, has_substitute=True)
    async def describe(self, request: CollectionRequest) -> CollectionView: ...
    @reads
    async def segments(self, collection_id: int) -> tuple[SegmentInfo, ...]: ...
    @repeatable
    async def allocate_ids(self, count: int) -> Range: ...
    @repeatable
    async def allocate_timestamps(self) -> Range:
        """Timestamps that the owner of a channel may give to records, from now to a little ahead. The coordinator has
        stored a bound above them, and gives out only higher ones after a restart."""
        ...

    @reads
    async def lend_policy(self, node_id: int, known_version: int) -> Policy | None:
        """`policy`, if it is newer than the one that the proxy of that id knows. The proxy may go by what it knows then
        for `UNHEARD_S_MAX` from when it asked."""
        ...

    @repeatable
    async def set_first_password(self, password_hash: str) -> None:
        """Give `root` this password if nothing was ever said about access control here."""
        ...

    @repeatable
    async def report_failed(self, pchannel: str, term: int) -> None:
        """Its owner can no longer append to the channel's log: it is assigned again, under a new term."""
        ...

    @call(Effect.SAME, lasts=True)
    async def report_damage(self, collection_id: int, message: str) -> tuple[FileDamage, ...]:
        """Verify the collection's files that an error message names, act on the damage and return it.

        Raises QuarantinedError if the collection is quarantined afterwards.
        """
        ...

    @reads
    async def conditions(self) -> tuple[Condition, ...]:
        """Return what degrades the cluster: collections that are loading or quarantined, and refused writes."""
        ...


# --- streaming node -------------------------------------------------------------------------------------------------
class ShardWrite(msgspec.Struct, frozen=True, kw_only=True):
    """One request's part for one shard, one log record.

    Insert: `batch` with `partition_ids` (rows,) int64. Delete: `delete_keys`, in `delete_partition_id` only or in all
    (0). Upsert: both, the deletes taking effect just before the inserts. `guard_timestamp` is the timestamp a partial
    upsert read at: refused (`WriteConflictError`) when one of its keys was written since.
    """

    vchannel: str
    schema_version: int
    batch: Batch | None = None
    partition_ids: np.ndarray | None = None
    delete_keys: Column | None = None
    delete_partition_id: int = 0
    guard_timestamp: int | None = None


class WriteReply(msgspec.Struct, frozen=True):
    """The record's timestamp and position."""

    timestamp: int
    position: Position


class FlushReply(msgspec.Struct, frozen=True):
    """All records up to `position`, whose timestamps are at most `timestamp`, are being sealed or are sealed already;
    `is_sealing`: some are not yet."""

    timestamp: int
    position: Position
    is_sealing: bool = False


class ShardTarget(msgspec.Struct, frozen=True, kw_only=True):
    """What a streaming node is to serve of a shard: the sealed segments of `manifest`, and which nodes have them
    loaded. `loaded` False: serve nothing, release what is held. `ready` False: it will be served, so let reads wait.
    `locations`: by segment, the node of each replica. `coordinator_term`: of the one who commands."""

    manifest: Manifest
    loaded: bool
    ready: bool = True
    locations: dict[int, tuple[int, ...]] = {}
    partition_ids: tuple[int, ...] | None = None
    coordinator_term: int = 0
    quarantine: str = ""
    """Why a collection that should be loaded is not; reads fail with this reason."""


class ShardStatus(msgspec.Struct, frozen=True, kw_only=True):
    """How a shard is at the node that serves it. `row_counts`: growing rows by partition, deletes not subtracted.
    `served_version`: manifest version of the view now served (-1 none); `pinned_version`: oldest still read.
    `is_sealing`: something that was told to be sealed is not yet."""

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


class Streaming(MomentSharing, ShardReading, Protocol):
    """A streaming node. It owns pchannels: it alone appends to their logs. It is the delegator of their shards: reads
    of a shard go to it, and it asks query nodes for the sealed segments."""

    @call(Effect.SAME, lasts=True)
    async def assign(self, pchannel: str, term: int) -> None:
        """Become the channel's owner in `term`: open the log and replay it. Idempotent; lower terms are refused."""
        ...

    @repeatable
    async def resign(self, pchannel: str, term: int) -> None:
        """Stop owning the channel if held at or below `term`."""
        ...

    @call(Effect.SAME, lasts=True)
    async def follow(self, pchannel: str, coordinator_term: int) -> None:
        """Read the channel's log and serve its shards without owning it; returns when it has caught up. Idempotent; an
        owner goes on owning. UnsupportedError where the log cannot be shared."""
        ...

    @repeatable
    async def unfollow(self, pchannel: str, coordinator_term: int) -> None:
        """Follow it no longer. An owner goes on owning."""
        ...

    @call(Effect.SAME, lasts=True)
    async def apply_change(self, change: ShardChange, coordinator_term: int) -> Position:
        """Log a DDL record and apply it. FencedError when a coordinator of a higher term was heard."""
        ...

    @call(Effect.SAME, lasts=True)
    async def log_definition(self, definition: Definition, coordinator_term: int) -> None:
        """Log a change of the catalog, which the owner keeps until a snapshot knows it. FencedError as above."""
        ...

    @call(Effect.MORE)
    async def write(self, write: ShardWrite) -> WriteReply:
        """When it returns, the write is durable and reads find it. It must not be sent again after an
        OutcomeUnknownError: it may have been done."""
        ...

    @repeatable
    async def flush(self, vchannel: str) -> FlushReply:
        """Start sealing everything applied so far."""
        ...

    @repeatable
    async def set_target(self, target: ShardTarget) -> None:
        """Swap the shard's view to this manifest, all of whose segments are loaded where `locations` says."""
        ...

    @reads
    async def status(self, vchannel: str) -> ShardStatus: ...

    @reads
    async def shortage(self) -> str:
        """Why the node takes no write now, as a client is told; empty when it does."""
        ...

    @reads
    async def conditions(self) -> tuple[Condition, ...]:
        """Return what degrades this node: quarantined shards, and refused writes."""
        ...

    @reads
    async def ping(self) -> tuple[str, ...]:
        """The channels that the node owns, those included whose log has to be opened again before they take writes."""
        ...


# --- query node -----------------------------------------------------------------------------------------------------
class SegmentLoad(msgspec.Struct, frozen=True, kw_only=True):
    """Load the segments of `manifest`, or bring loaded ones up to date with its indexes and deletes. `manifest` is that
    of the shard, cut down to these segments; its delete files count above each segment's `deletes_through`.
    `in_memory`: ids of indexes, and `in_memory_fields`: fields whose vectors are to be read into memory instead of
    being mapped. `metrics`: by vector field that is to have an index, that by which it is searched until there is one.
    `field_warmup` and `index_warmup`: by id, when files come near, where they may be away; `model.index.Warmup`.
    `coordinator_term` 0: sent by a delegator."""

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


class DeleteRange(msgspec.Struct, frozen=True, kw_only=True):
    """Deletes of a shard with after < position <= through, by position, in arrays of one length. Partition 0: all."""

    vchannel: str
    after: Position
    through: Position
    keys: Column
    timestamps: np.ndarray
    partition_ids: np.ndarray


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """Segments a query node holds: id to the deletes position applied; index ids and `size_bytes` by segment;
    the memory that these take by `segment.footprint`, and how much there may be."""

    segments: dict[int, Position]
    indexes: dict[int, tuple[int, ...]]
    sizes: dict[int, int] = {}
    memory_bytes: int
    memory_bytes_max: int = 0


class Query(SegmentReading, Protocol):
    """A query node: sealed segments, mapped from files."""

    @call(Effect.SAME, lasts=True)
    async def load(self, load: SegmentLoad) -> None:
        """All of the segments; after an error, perhaps some of them. Idempotent."""
        ...

    @repeatable
    async def release(self, segment_ids: tuple[int, ...], coordinator_term: int) -> None: ...
    @repeatable
    async def apply_deletes(self, deletes: DeleteRange, segment_ids: tuple[int, ...]) -> None: ...
    @call(Effect.NOTHING, lasts=True)
    async def scrub(self, segment_id: int, bytes_per_s: int) -> None:
        """Verify the open files of a loaded segment again.

        Releases the segment and raises CorruptedError or ObjectNotFoundError if one is damaged or missing.
        """
        ...

    @reads
    async def status(self) -> NodeStatus: ...


# --- data node ------------------------------------------------------------------------------------------------------
class BuildTask(msgspec.Struct, frozen=True, kw_only=True):
    """Build one index over one segment. `token` goes into the file's name."""

    vchannel: str
    collection_id: int
    entry: SegmentEntry
    definition: IndexDefinition
    schema: CollectionSchema
    token: str


class CompactTask(msgspec.Struct, frozen=True, kw_only=True):
    """Merge `inputs` (of one partition) as they stand in `manifest` into as many new segments as there are `output_ids`
    (or fewer, of fewer rows), folding in the manifest's deletes and purging rows deleted before `purge_before`,
    written before `expire_before` or gone by `expiry`; dealt out by field `clustered_by` (0: the key), or `cells`."""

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


class Data(ImportTasks, Protocol):
    """A data node: stateless, runs one long and one short task at a time per slot, writes new files only."""

    @call(Effect.SAME, lasts=True)
    async def build(self, task: BuildTask) -> IndexFile: ...
    @call(Effect.SAME, lasts=True)
    async def compact(self, task: CompactTask) -> tuple[SegmentEntry, ...]:
        """The new segments; none when no row survives."""
        ...


# --- proxy, as the coordinator sees it ------------------------------------------------------------------------------
WHOLE_LIMIT: Final = 1_000_000
"""Parts of a limit are counted in millionths."""


class ProxyCache(Protocol):
    """Keeps what a proxy has in memory up to date. The coordinator waits for all before it answers a change."""

    @repeatable
    async def invalidate(self, collection_id: int) -> None:
        """Forget what is cached about the collection (0: everything)."""
        ...

    @repeatable
    async def take_policy(self, policy: Policy) -> None:
        """Use this policy from now on, unless a newer one is known."""
        ...

    @repeatable
    async def allot(self, part: int, grows: bool) -> int:
        """From now on, give out this part of every limit, of `WHOLE_LIMIT`; unless it `grows`, no more than so far.
        The part that it has come to."""
        ...


# --- every process of a cluster -------------------------------------------------------------------------------------
class ProcessStatus(msgspec.Struct, frozen=True, kw_only=True):
    """How a process of a cluster is. `client_address`: where Milvus clients reach it, of a proxy. `fault`: why it
    cannot serve now; empty when it can. `certificates`: when they end, in milliseconds since 1970, by the setting that
    names the file. `lets_everybody_in`: of a proxy that other machines reach, and that asks nobody who they are."""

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
    """What every process of a cluster offers beside its role."""

    @reads
    async def process_status(self) -> ProcessStatus: ...
