"""Encodes replies as response bytes, for all calls except writes and reads.

Each response carries an explicit empty `Status`, which means success.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Any, Final

from elanus.base.limits import MIB, OUTPUT_BYTES_MAX
from elanus.model.errors import BadParameterError
from elanus.model.requests import (
    AliasReply,
    CollectionReply,
    CompactionState,
    CompactReply,
    DatabaseReply,
    FlushedCollection,
    IndexReply,
    PartitionReply,
    SegmentInfo,
)
from elanus.model.status import StatusReport
from elanus.model.timestamp import physical_ms
from elanus.model.types import SegmentStatus
from elanus.nodes.protocols.contracts import Restriction
from elanus.quotas.storage import StoredSize
from elanus.wire.convert.schemas import fill_schema, set_pairs
from elanus.wire.convert.system_info import deploy_mode, describe_build, describe_system
from elanus.wire.proto import writer
from elanus.wire.proto.messages import messages
from elanus.wire.proto.own_options import (
    ACCEPTS_DYNAMIC_INPUTS,
    ACCEPTS_EXTRA_INPUTS,
    APPLIES_PROMPTS,
    KEEP_HIDDEN_KEYS,
    ON,
    SHORT_KEYS,
)

SERVER_VERSION: Final = "2.6.18"
"""The Milvus release that this server is compatible with. SDKs read it from Connect."""
SEGMENT_LEVEL: Final = 2
_HEALTHY: Final = 1


def _serialize(message: Any) -> bytes:
    """Serialize the message with an explicit success status."""
    message.status.SetInParent()
    data: bytes = message.SerializeToString()
    return data


def success() -> bytes:
    """Return a serialized success `Status`, which has only default values."""
    return b""


def status_only() -> bytes:
    """Return a response with only a success status. Some clients treat a missing status as an error."""
    return writer.chunk(1, success())


def bool_response(value: bool) -> bytes:
    return _serialize(messages().BoolResponse(value=value))


def statistics(response_name: str, row_count: int) -> bytes:
    """Encode a GetCollectionStatistics or GetPartitionStatistics response."""
    message = getattr(messages(), response_name)()
    set_pairs(message.stats, {"row_count": str(row_count)})
    return _serialize(message)


# --- collections ----------------------------------------------------------------------------------------------------
def _fill_description(message: Any, reply: CollectionReply) -> Any:
    fill_schema(message.schema, reply.schema, reply.database)
    message.collectionID = reply.collection_id
    message.collection_name = reply.name
    message.db_name = reply.database
    message.db_id = reply.database_id
    message.virtual_channel_names.extend(reply.virtual_channels)
    message.physical_channel_names.extend(reply.physical_channels)
    message.created_timestamp = reply.created_timestamp
    message.created_utc_timestamp = physical_ms(reply.created_timestamp)
    message.update_timestamp = reply.updated_timestamp
    message.update_timestamp_str = str(reply.updated_timestamp)
    message.shards_num = reply.shard_count
    message.num_partitions = len(reply.partitions)
    message.aliases.extend(reply.aliases)
    message.consistency_level = int(reply.consistency_level)
    set_pairs(message.properties, reply.properties)
    message.status.SetInParent()
    if reply.has_short_keys:
        message.status.extra_info[SHORT_KEYS] = ON
    return message


def description(reply: CollectionReply) -> bytes:
    return _serialize(_fill_description(messages().DescribeCollectionResponse(), reply))


def descriptions(replies: Sequence[CollectionReply | Any]) -> bytes:
    """Encode a BatchDescribeCollection response. Each reply is a description or an error `Status`."""
    message = messages().BatchDescribeCollectionResponse()
    size_bytes = 0
    for reply in replies:
        target = message.responses.add()
        if isinstance(reply, CollectionReply):
            _fill_description(target, reply)
        else:
            target.status.CopyFrom(reply)
        size_bytes += target.ByteSize()
        if size_bytes > OUTPUT_BYTES_MAX:
            raise BadParameterError(f"the descriptions exceed {OUTPUT_BYTES_MAX // MIB} MiB; name fewer collections")
    return _serialize(message)


def collections(replies: Sequence[CollectionReply], only_loaded: bool) -> bytes:
    """Encode a ShowCollections response. It has load progress only if loaded collections were requested."""
    message = messages().ShowCollectionsResponse(
        collection_names=[reply.name for reply in replies],
        collection_ids=[reply.collection_id for reply in replies],
        created_timestamps=[reply.created_timestamp for reply in replies],
        created_utc_timestamps=[physical_ms(reply.created_timestamp) for reply in replies],
        shards_num=[reply.shard_count for reply in replies],
    )
    if only_loaded:
        message.inMemory_percentages.extend(max(reply.loaded_percentage, 0) for reply in replies)
        message.query_service_available.extend(reply.loaded_percentage == 100 for reply in replies)
    return _serialize(message)


def loading_progress(percentage: int) -> bytes:
    return _serialize(messages().GetLoadingProgressResponse(progress=percentage, refresh_progress=percentage))


def load_state(state: int) -> bytes:
    return _serialize(messages().GetLoadStateResponse(state=state))


# --- partitions, aliases, databases ---------------------------------------------------------------------------------
def partitions(replies: Sequence[PartitionReply], only_loaded: bool) -> bytes:
    shown = [reply for reply in replies if reply.loaded_percentage >= 0 or not only_loaded]
    message = messages().ShowPartitionsResponse(
        partition_names=[reply.info.name for reply in shown],
        partitionIDs=[reply.info.partition_id for reply in shown],
        created_timestamps=[reply.info.created_timestamp for reply in shown],
        created_utc_timestamps=[physical_ms(reply.info.created_timestamp) for reply in shown],
    )
    if only_loaded:
        message.inMemory_percentages.extend(reply.loaded_percentage for reply in shown)
    return _serialize(message)


def alias(reply: AliasReply) -> bytes:
    return _serialize(
        messages().DescribeAliasResponse(db_name=reply.database, alias=reply.alias, collection=reply.collection)
    )


def aliases(database: str, collection: str, replies: Sequence[AliasReply]) -> bytes:
    return _serialize(
        messages().ListAliasesResponse(
            db_name=database, collection_name=collection, aliases=[reply.alias for reply in replies]
        )
    )


def databases(replies: Sequence[DatabaseReply]) -> bytes:
    return _serialize(
        messages().ListDatabasesResponse(
            db_names=[reply.name for reply in replies],
            created_timestamp=[reply.created_timestamp for reply in replies],
            db_ids=[reply.database_id for reply in replies],
        )
    )


def database(reply: DatabaseReply) -> bytes:
    message = messages().DescribeDatabaseResponse(
        db_name=reply.name, dbID=reply.database_id, created_timestamp=reply.created_timestamp
    )
    set_pairs(message.properties, reply.properties)
    return _serialize(message)


# --- indexes --------------------------------------------------------------------------------------------------------
def indexes(response_name: str, replies: Sequence[IndexReply]) -> bytes:
    """Encode a DescribeIndex or GetIndexStatistics response."""
    message = getattr(messages(), response_name)()
    for reply in replies:
        target = message.index_descriptions.add(
            index_name=reply.name,
            indexID=reply.index_id,
            field_name=reply.field_name,
            indexed_rows=reply.indexed_rows,
            total_rows=reply.total_rows,
            pending_index_rows=reply.pending_rows,
            state=reply.state,
            index_state_fail_reason=reply.fail_reason,
        )
        set_pairs(target.params, reply.params)
    return _serialize(message)


def index_state(replies: Sequence[IndexReply]) -> bytes:
    first = replies[0]
    return _serialize(messages().GetIndexStateResponse(state=first.state, fail_reason=first.fail_reason))


def index_progress(replies: Sequence[IndexReply]) -> bytes:
    first = replies[0]
    return _serialize(
        messages().GetIndexBuildProgressResponse(indexed_rows=first.indexed_rows, total_rows=first.total_rows)
    )


# --- flush, compaction, segments ------------------------------------------------------------------------------------
def flushed(database: str, replies: Iterable[FlushedCollection]) -> bytes:
    message = messages().FlushResponse(db_name=database)
    for reply in replies:
        message.coll_segIDs[reply.collection].data.extend(reply.segment_ids)
        message.flush_coll_segIDs[reply.collection].SetInParent()
        message.coll_seal_times[reply.collection] = reply.sealed_at_s
        message.coll_flush_ts[reply.collection] = reply.timestamp
    return _serialize(message)


def flush_state(is_flushed: bool) -> bytes:
    return _serialize(messages().GetFlushStateResponse(flushed=is_flushed))


def flushed_all(replies: Sequence[tuple[str, Sequence[FlushedCollection]]]) -> bytes:
    """Encode a FlushAll response from each database's flushed collections."""
    message = messages().FlushAllResponse()
    for database_name, flushes in replies:
        result = message.flush_results.add(db_name=database_name)
        for flush in flushes:
            target = result.collection_results.add(
                collection_name=flush.collection, seal_time=flush.sealed_at_s, flush_ts=flush.timestamp
            )
            target.segment_ids.data.extend(flush.segment_ids)
            message.flush_all_ts = max(message.flush_all_ts, flush.timestamp)
    return _serialize(message)


def flush_all_state(states: Sequence[tuple[str, dict[str, bool]]]) -> bytes:
    message = messages().GetFlushAllStateResponse(flushed=all(all(state.values()) for _, state in states))
    for database_name, state in states:
        message.flush_states.add(db_name=database_name).collection_flush_states.update(state)
    return _serialize(message)


def compaction(reply: CompactReply) -> bytes:
    return _serialize(
        messages().ManualCompactionResponse(compactionID=reply.compaction_id, compactionPlanCount=reply.plan_count)
    )


def compaction_state(reply: CompactionState) -> bytes:
    return _serialize(
        messages().GetCompactionStateResponse(
            state=reply.state,
            executingPlanNo=reply.executing,
            completedPlanNo=reply.completed,
            failedPlanNo=reply.failed,
        )
    )


def compaction_plans(reply: CompactionState) -> bytes:
    message = messages().GetCompactionPlansResponse(state=reply.state)
    for sources, target in reply.merges:
        message.mergeInfos.add(sources=sources, target=target)
    return _serialize(message)


def persistent_segments(replies: Iterable[SegmentInfo]) -> bytes:
    """Encode a GetPersistentSegmentInfo response, which omits growing segments."""
    message = messages().GetPersistentSegmentInfoResponse()
    for reply in replies:
        if reply.state is not SegmentStatus.GROWING:
            message.infos.add(
                segmentID=reply.segment_id,
                collectionID=reply.collection_id,
                partitionID=reply.partition_id,
                num_rows=reply.row_count,
                state=reply.state,
                level=SEGMENT_LEVEL,
                is_sorted=True,
            )
    return _serialize(message)


def loaded_segments(replies: Iterable[SegmentInfo]) -> bytes:
    message = messages().GetQuerySegmentInfoResponse()
    for reply in replies:
        message.infos.add(
            segmentID=reply.segment_id,
            collectionID=reply.collection_id,
            partitionID=reply.partition_id,
            num_rows=reply.row_count,
            state=reply.state,
            mem_size=reply.memory_bytes,
            index_name=reply.index_name,
            indexID=reply.index_id,
            nodeID=reply.node_id,
            nodeIds=[reply.node_id],
            level=SEGMENT_LEVEL,
            is_sorted=reply.state is not SegmentStatus.GROWING,
        )
    return _serialize(message)


# --- system ---------------------------------------------------------------------------------------------------------
def connected(identifier: int, is_cluster: bool) -> bytes:
    message = messages().ConnectResponse(identifier=identifier)
    info = message.server_info
    info.build_tags = SERVER_VERSION
    info.build_time, info.git_commit, info.go_version = describe_build()
    info.deploy_mode = deploy_mode(is_cluster)
    for ability in (ACCEPTS_EXTRA_INPUTS, APPLIES_PROMPTS, ACCEPTS_DYNAMIC_INPUTS, KEEP_HIDDEN_KEYS):
        info.reserved[ability] = ON
    return _serialize(message)


def version() -> bytes:
    return _serialize(messages().GetVersionResponse(version=SERVER_VERSION))


def health(reasons: Sequence[str], restrictions: Sequence[Restriction] = ()) -> bytes:
    return _serialize(
        messages().CheckHealthResponse(
            isHealthy=not reasons,
            reasons=[*reasons, *(one.reason for one in restrictions)],
            quota_states=[one.state for one in restrictions],
        )
    )


def component_states() -> bytes:
    message = messages().ComponentStates()
    message.state.nodeID = 1
    message.state.role = "proxy"
    message.state.state_code = _HEALTHY
    return _serialize(message)


def metrics(sizes: Sequence[StoredSize] | StatusReport | None) -> bytes:
    """Encode a GetMetrics response in Milvus's JSON format: quota metrics, or the system info of a report."""
    if sizes is None or isinstance(sizes, StatusReport):
        document = describe_system(sizes or StatusReport(), SERVER_VERSION)
    else:
        document = _quota_metrics(sizes)
    return _serialize(messages().GetMetricsResponse(response=json.dumps(document)))


def _quota_metrics(sizes: Sequence[StoredSize]) -> dict[str, Any]:
    """Return stored sizes by collection and partition id. Node metrics are empty, as no quota depends on them."""
    partitions = {size.collection_id: size.partitions for size in sizes}
    collections = {number: sum(stored.values()) for number, stored in partitions.items()}
    stored = {
        "TotalBinlogSize": sum(collections.values()),
        "CollectionBinlogSize": collections,
        "PartitionsBinlogSize": partitions,
    }
    return {"QueryNodeMetrics": {}, "DataNodeMetrics": {}, "ProxyMetrics": {}, "DataCoordMetrics": stored}


def timestamp(value: int) -> bytes:
    return _serialize(messages().AllocTimestampResponse(timestamp=value))
