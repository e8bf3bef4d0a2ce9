"""The released functions and methods of the roles do their jobs on today's roles."""

from __future__ import annotations

import asyncio
import inspect
import random
from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from elanus.app.admin.catalog_replay import CatalogDraft
from elanus.base.errors import DiskFullError, UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.functions.contract import Services
from elanus.functions.providers.local import LocalModels
from elanus.legacy import first_release, inline_reads
from elanus.legacy.coordinator import _UnloggedDdl
from elanus.legacy.proxy_calls import ForwardedCalls
from elanus.link.dispatch import CallDispatcher
from elanus.meta import etcd_client
from elanus.meta.store import Put, Transaction, absent
from elanus.model.channel import Position
from elanus.model.columns import Column
from elanus.model.errors import CollectionNotLoadedError, RequestError
from elanus.model.reads import Grouping, ShardRead
from elanus.model.requests import (
    AlterPropertiesRequest,
    CollectionRequest,
    Consistency,
    FieldOperation,
    FieldUpdate,
    LoadRequest,
    QueryRequest,
    SearchRequest,
)
from elanus.model.resource_groups import DEFAULT_RESOURCE_GROUP, ResourceGroupRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import ConsistencyLevel, DataType
from elanus.model.wal_records import ChangeKind, ChangeRecord, ShardChange
from elanus.nodes.coordinator.api import base, loads
from elanus.nodes.coordinator.balance.streaming_probe import UNREACHED_S, StreamingProbe
from elanus.nodes.coordinator.jobs import compaction_policy
from elanus.nodes.coordinator.metadata.catalog_checkpoints import CatalogCheckpoints, checkpoint_keys
from elanus.nodes.data.imports import Importer
from elanus.nodes.data.memory import TaskMemory
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.call_traits import Traits
from elanus.nodes.protocols.codec import RoleCall
from elanus.nodes.protocols.contracts import Streaming
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.reads import outputs, search_by_ids
from elanus.nodes.proxy.reads.consistency import Freshness
from elanus.nodes.proxy.reads.dispatch import ReadDispatcher
from elanus.nodes.proxy.reads.search_plan import search_plan
from elanus.nodes.proxy.reads.shards import ShardFanOut
from elanus.nodes.proxy.writes.upsert import Upserter
from elanus.nodes.streaming.backpressure import Backpressure
from elanus.nodes.streaming.channel import Channel
from elanus.nodes.streaming.flush import Storage
from elanus.nodes.streaming.query_batching import UNBATCHED
from elanus.quotas.rates import Quota
from elanus.rows import defaults
from elanus.rows.time_and_geometry import TimeForm
from elanus.testing.client import FIELDS, Client, row, rows
from elanus.testing.fakes.virtual_time import run
from elanus.testing.harness.standalone import World, play
from elanus.testing.sim.etcd import MetaServer
from elanus.testing.sim.hosts import Host
from elanus.testing.sim.loop import SimLoop
from elanus.testing.sim.meta import MetaClient
from elanus.testing.sim.trace import Trace
from elanus.wal.records import encode_record
from elanus.wire.proto.messages import messages
from elanus.wire.rpc_spec import Call, RequiredPrivilege
from tests.row_security.reference import Server

COLLECTION = CollectionRequest(collection="c")
EVENTUALLY = Consistency(level=ConsistencyLevel.EVENTUALLY)
SEARCH = SearchRequest(
    collection="c", queries=np.float32([[2, 0]]), query_type=DataType.FLOAT_VECTOR, params={"topk": "3"}
)
TAGS = FieldSchema(0, "tags", DataType.ARRAY, element_type=DataType.INT64, type_params={"max_capacity": "4"})


# --- the coordinator --------------------------------------------------------------------------------------------------
def test_loads_and_jobs_are_planned() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(index_type="IVF_FLAT")
        for keys in (range(1100), range(1100, 1110)):
            await client.insert(rows(keys))
            await client.flush()
        await client.wait_indexed()
        leader = world.process.leader
        record = leader.catalog.collection(COLLECTION).record
        manifest = (await leader.placement.shard(record.vchannels[0])).manifest
        large, small = manifest.segments

        request = LoadRequest(collection="c", replica_count=2)
        assert loads.load_record(record, request, None).replica_count == 2
        with pytest.raises(RequestError, match="resource insufficient"):
            loads.check_loadable(record, request, None, leader.peers)
        policy = compaction_policy.CompactionPolicy(segment_bytes_max=1 << 30)
        assert compaction_policy.plan_compactions(manifest, policy, manual=False) == []
        assert list(map(set, map(segment_ids, compaction_policy.plan_compactions(manifest, policy, manual=True)))) == [
            {large.segment_id, small.segment_id}
        ]
        assert first_release.plan_clusterings(manifest, 102, 1 << 30) == [(large, small)]
        assert first_release.plan_clusterings(manifest, 102, 1) == [(large,), (small,)]
        assert compaction_policy.has_dropped(manifest, [])
        unindexed = first_release.drop_indexes([])(manifest)
        assert not compaction_policy.has_dropped(unindexed, [])
        builds = compaction_policy.plan_builds(unindexed, record.indexes, record.schema)
        assert [entry.segment_id for entry, _ in builds] == [large.segment_id]

    def segment_ids(entries: Any) -> list[int]:
        return [entry.segment_id for entry in entries]

    play(scenario)


def test_metadata_is_committed_and_checkpointed() -> None:
    async def scenario(world: World) -> None:
        leader = world.process.leader
        runner = world.process.coordinator._ddl
        put = Transaction((), (Put("example", b"value"),))
        await base.run_shielded(leader.tasks, runner.commit(put, names_it=True), "commit")
        assert (await world.meta.get("example")).value == b"value"
        ddl_log = _UnloggedDdl(leader.ids)
        assert await ddl_log.next_number() < await ddl_log.next_number()

        await world.sleep(5)
        before = await checkpoint_keys(leader.context.objects)
        writing = asyncio.ensure_future(CatalogCheckpoints(leader.context, leader.ids).write_for_ever())
        await world.sleep(5)
        assert not writing.done() and (await checkpoint_keys(leader.context.objects))[-1] not in before
        writing.cancel()

    play(scenario)


def test_probe_watches_until_it_is_cancelled() -> None:
    async def ping(node_id: int, node: Any) -> None:
        if node_id == 2:
            raise UnavailableError("no route")

    async def scenario(runtime: Runtime) -> None:
        probe: Any = StreamingProbe(runtime, dict.fromkeys((1, 2)), ping, lambda: None)
        with pytest.raises(TimeoutError):
            await runtime.tasks.timeout(2 * UNREACHED_S, probe.watch())
        assert probe.lost == {2}

    run(scenario)


# --- the proxy --------------------------------------------------------------------------------------------------------
def test_requests_are_planned_with_a_collection_entry() -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=(*FIELDS, TAGS))
        await client.create()
        await world.proxy.alter_collection(
            AlterPropertiesRequest(collection="c", properties={"collection.ttl.seconds": "60"})
        )
        proxy = world.process.proxy
        entry = CollectionEntry((await proxy._cache.get(COLLECTION)).view)
        _, vector, value, name, _ = entry.schema.fields
        entry.require_field(value)
        read = ShardRead(vchannel="", level=ConsistencyLevel.STRONG)
        assert proxy._reads._reader.with_ttl_now(entry, read).expire_before > 0

        update = client._insert_request([row(1, tags=[2])], updates=(FieldUpdate("tags", FieldOperation(1)),))
        assert first_release.checked_operations(entry, update) == {"tags": FieldOperation(1)}
        columns = {field.name: field.column for field in update.fields if field.name != "name"}
        assert defaults.complete(entry, columns, 1)[name.field_id].valid.tolist() == [False]

        plan = search_plan(entry, SEARCH)
        assert isinstance(plan, import_module("elanus.nodes.proxy.plan").SearchPlan)
        by_ids = search_by_ids.read_of_ids(entry, Column(np.array([4])), plan, Freshness(ConsistencyLevel.STRONG))
        assert (by_ids.templates, by_ids.output_field_ids) == ({"ids": [4]}, (vector.field_id,))
        ranker: Any = SimpleNamespace(input_field_id=value.field_id)
        assert first_release.with_input(entry, read, ranker).output_field_ids == (value.field_id,)
        assert first_release.grouped_field(entry, Grouping(field_id=value.field_id, data_type=DataType.INT64)) == value
        by_path = Grouping(field_id=value.field_id, data_type=DataType.NONE, path=("a",))
        assert first_release.grouped_field(entry, by_path).data_type is DataType.VARCHAR

        fields = {value.field_id: Column(np.array([7]))}
        (outgoing,) = outputs.outgoing([value], fields, 1, TimeForm())
        assert (outgoing.field.name, outgoing.column.values.tolist()) == ("value", [7])
        hits = inline_reads.hits_of(entry, [4], [0.5], fields, SimpleNamespace(read_timestamp=9, searched_row_count=1))
        assert (hits.keys.values.tolist(), hits.scores.tolist(), hits.read_timestamp) == ([4], [0.5], 9)
        assert await ShardFanOut.read_prepared(None, entry.shards, read, None) is None

    play(scenario)


def test_parts_of_a_proxy_take_their_released_arguments() -> None:
    async def scenario(world: World) -> None:
        client, process = Client(world), world.process
        await client.create()
        current, coordinator = process.proxy._reads, process.proxy.access.coordinator
        upserter = Upserter(process.runtime.clock, current._routes, process.proxy._writer._ids, current._reader)
        await upserter.upsert(client._insert_request(rows([1, 2])))
        await client.flush()
        await world.settle()
        reads = ReadDispatcher(process.runtime, current._reader, current._cache, current._routes, {})
        reply = await reads.query(QueryRequest(collection="c", filter="id > 0"))
        assert reply.fields[0].column.values.tolist() == [1, 2]

        mixin: Any = ForwardedCalls()
        mixin._coordinator = coordinator
        for forwarded in (ForwardedCalls(coordinator), mixin):
            group = await forwarded.describe_resource_group(ResourceGroupRequest(name=DEFAULT_RESOURCE_GROUP))
            assert len(group.nodes) == 1

        description, node_ids = await first_release.find_replicas(world.proxy, COLLECTION)
        (replica,) = (
            messages().GetReplicasResponse.FromString(first_release.encode_replicas(description, node_ids)).replicas
        )
        assert (replica.collectionID, list(replica.node_ids)) == (description.collection_id, list(process.query))
        await client.release()
        with pytest.raises(CollectionNotLoadedError):
            await first_release.find_replicas(world.proxy, COLLECTION)

    play(scenario)


def test_inline_read_obeys_row_policies() -> None:
    async def scenario(world: World) -> None:
        client, server = Client(world), Server(world)
        await client.create()
        await client.insert(rows([1, 2]))
        await server.protect()
        await server.add_policy("own", "name == $current_principal", ["query"])
        request = QueryRequest(collection="c", filter="id > 0", consistency=EVENTUALLY, principal="n2")
        proxy: Any = world.process.proxy
        await proxy.query(request)
        assert proxy.read_inline(Quota.QUERY, request).fields[0].column.values.tolist() == [2]
        assert proxy.read_inline(Quota.QUERY, replace(request, principal="unseen")) is None

    play(scenario)


# --- streaming and data nodes -----------------------------------------------------------------------------------------
def test_nodes_take_their_released_arguments() -> None:
    async def scenario(world: World) -> None:
        await Client(world).create()
        streaming: Any = world.process.streaming
        (shard,) = streaming.shards()
        streaming.check_room(shard)
        assert streaming.pause_s(1 << 20) == 0
        runtime, objects = world.process.runtime, streaming._storage.objects
        full_disk = Storage(runtime, world.meta, objects, lambda: 0, memory_share=lambda: 0.0)
        with pytest.raises(DiskFullError):
            Backpressure(full_disk, 1.0, 1.0, 1 << 30).check(shard)

        await objects.put("rows.json", b'[{"id": 1}]')
        importer = Importer(runtime, objects, Services(runtime), TaskMemory(runtime.clock, runtime.memory), 1 << 30, 1)
        data_node = DataNode(runtime, objects, 1, lambda: 0.0, 1 << 30)
        assert await importer.survey(["rows.json"]) == await data_node.survey_files(("rows.json",))
        assert await LocalModels(runtime).resolve_revision("all-MiniLM-L6-v2", "") == ""

        dispatcher: Any = CallDispatcher(runtime, lambda error: None, lambda *_: None)
        assert set(dispatcher.inline_of({Streaming: streaming})) == {None}
        assert dispatcher.under_way() is dispatcher
        assert UNBATCHED.before(print) is print

    play(scenario)


def test_wal_records_are_applied_and_collected() -> None:
    change = ShardChange(vchannel="shard", collection_id=7, kind=ChangeKind.DROP, intent_id=9)
    draft = CatalogDraft({}, "checkpoint")
    draft.saw(5, None)
    draft.saw(3, change)
    assert (draft.records, draft.timestamp_max, draft.id_max) == (2, 5, 9)

    sizes: list[int] = []
    channel: Any = SimpleNamespace(apply=lambda record, position, size_bytes: sizes.append(size_bytes))
    Channel.apply(channel, ChangeRecord("shard", 3, change), Position(1, 1))
    assert sizes == [len(encode_record(ChangeRecord("shard", 3, change)))]


# --- calls and the simulator ------------------------------------------------------------------------------------------
def test_calls_get_default_traits_and_a_privilege() -> None:
    assert RoleCall("flush", inspect.Signature(), {}, None).traits == Traits()
    call = Call("Flush", "Flush", Quota.NONE, print, print, print, True)
    assert call.mutates and call.need == RequiredPrivilege("Flush")


def test_stream_of_etcd_reads_its_call() -> None:
    async def scenario(runtime: Runtime) -> None:
        client = etcd_client.Client(runtime, etcd_client.Options(endpoints=("unused:1",), prefix="cluster"))
        call = SimpleNamespace(read=partial(asyncio.sleep, 0, b"message"))
        assert await client.next_of(call) == await etcd_client.Stream(client, call).next() == b"message"

    run(scenario)


def test_simulated_etcd_runs_transactions() -> None:
    async def scenario() -> None:
        trace = Trace(asyncio.get_running_loop().time)
        server: Any = MetaServer(random.Random(1), trace)
        client = MetaClient(server, Host("proxy-1", "proxy", 1, trace))
        outcomes = [server.transact([absent("key")], [Put("key", value)]).succeeded for value in (b"first", b"second")]
        assert (outcomes, (await client.get("key")).value) == ([True, False], b"first")

    loop = SimLoop()
    try:
        loop.run_until_complete(scenario())
    finally:
        loop.close()
