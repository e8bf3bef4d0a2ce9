"""Every read under row policies equals the same read of a collection that holds only the permitted rows."""

from __future__ import annotations

import random
from base64 import b64encode
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import numpy as np
import pytest
from google.protobuf.json_format import MessageToDict

from elanus.base.errors import ElanusError
from elanus.model.errors import SchemaChangedError
from elanus.model.reads import ShardRead
from elanus.model.requests import CollectionRequest, Consistency, SearchRequest
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.streaming.shard_reader import SEARCHED_SEGMENTS
from elanus.testing.client import Client
from elanus.testing.harness.standalone import Options, World, play
from elanus.wire.proto.messages import messages
from elanus.wire.rest import version1
from elanus.wire.rest.elanus_paths import ELANUS_PATHS
from elanus.wire.rest.paths import PATHS
from elanus.wire.rpc_table import CALLS
from tests.row_security.reference import (
    OWN,
    PRINCIPALS,
    READS,
    RefusedError,
    Row,
    Server,
    fields,
    permits,
    random_policies,
    random_row,
    random_tags,
)

ROW_COUNT: Final = 48
POINT: Final = [100.0, 100.0]
IN_VECTOR: Final = {"anns_field": "vector"}
SOME_KEYS: Final = list(range(0, ROW_COUNT, 3))
FILTERS: Final = ("", "weight > 0.7", "id in [1, 2, 3, 4, 5, 6]", "id >= 0 or true", "not (level == 1)")


class Reader:
    """Reads one collection as one principal, or without naming one."""

    def __init__(self, server: Server, collection: str, principal: str, filter: str) -> None:
        self.server, self.collection, self.principal, self.filter = server, collection, principal, filter

    async def post(self, path: str, **body: Any) -> Any:
        body = {"collectionName": self.collection, "rlsPrincipal": self.principal, "filter": self.filter, **body}
        if path == "/elanus/explain/hybrid_search":
            del body["filter"]  # Milvus's route ignores it, and this one refuses it.
        return await self.server.respond(path, **body)

    async def call(self, name: str, **request: Any) -> Any:
        return await self.server.call(name, collection_name=self.collection, rls_principal=self.principal, **request)

    async def post_message(self, path: str, **body: Any) -> Any:
        """Post a search as a gRPC message, which alone names the principal."""
        request = messages().SearchRequest(
            collection_name=self.collection, rls_principal=self.principal, **self.search_request()
        )
        message = b64encode(request.SerializeToString()).decode()
        return await self.server.respond(path, collectionName=self.collection, message=message, **body)

    def search_request(self, **params: Any) -> dict[str, Any]:
        vector = messages().PlaceholderValue(tag="$0", type=101, values=[np.array(POINT, "<f4").tobytes()])
        group = messages().PlaceholderGroup(placeholders=[vector]).SerializeToString()
        pairs = _pairs(anns_field="vector", topk=7, **params)
        return {"dsl": self.filter, "placeholder_group": group, "nq": 1, "search_params": pairs}

    async def search_page(self, bound: float, token: str = "", timestamp: int = 0) -> Any:
        more = {"search_iter_id": token, "search_iter_last_bound": bound} if token else {}
        request = self.search_request(iterator=True, search_iter_v2=True, search_iter_batch_size=7, **more)
        return await self.call("Search", **request, output_fields=["owner"], guarantee_timestamp=timestamp)


def _pairs(**params: Any) -> list[dict[str, str]]:
    return [{"key": key, "value": str(value)} for key, value in params.items()]


async def _search_pages(reader: Reader) -> list[Any]:
    pages = [await reader.search_page(0)]
    while pages[-1].results.scores:
        cursor = pages[-1].results.search_iterator_v2_results
        pages.append(await reader.search_page(cursor.last_bound, cursor.token, pages[0].session_ts))
    return pages


Read = Callable[[Reader], Awaitable[Any]]


def _posts(path: str, *bodies: Mapping[str, Any]) -> list[Read]:
    return [lambda reader, body=body: reader.post(path, **body) for body in bodies]  # type: ignore[misc]


def _calls(name: str, *requests: Callable[[Reader], Mapping[str, Any]]) -> list[Read]:
    return [lambda reader, make=make: reader.call(name, **make(reader)) for make in requests]  # type: ignore[misc]


DENSE: Final = {"data": [POINT], "annsField": "vector", "limit": 9}
TEXT: Final = {"data": ["red fox"], "annsField": "terms", "limit": 100}
HYBRID: Final = {"search": [DENSE, TEXT], "rerank": {"strategy": "weighted", "params": {"weights": [0.5, 0.5]}}}
BOOST: Final = {"name": "b", "type": "Rerank", "params": {"reranker": "boost", "weight": 0.5, "filter": "level == 1"}}
FACETS: Final = {"fields": ["level"], "size": 3, "metrics": {"n": {"op": "count", "fieldName": "*"}}}
READS_OF_ROWS: Final[Mapping[str, list[Read]]] = {
    "Search": [
        *_calls(
            "Search",
            lambda reader: reader.search_request(),
            lambda reader: reader.search_request(iterator=True),
            lambda reader: reader.search_request(enable_recall_calculation=True),
        ),
        _search_pages,
    ],
    "HybridSearch": _calls(
        "HybridSearch",
        lambda reader: {"requests": [reader.search_request() | {"skip_rls": True}], "rank_params": _pairs(limit=5)},
    ),
    "Query": _calls(
        "Query",
        lambda reader: {"expr": reader.filter, "output_fields": ["owner"], "query_params": _pairs(limit=5)},
        lambda reader: {"expr": reader.filter, "query_params": _pairs(limit=100, iterator=True)},
    ),
    "entities/query": _posts(
        "entities/query",
        {},
        {"outputFields": ["count(*)"]},
        {"orderByFields": ["weight:desc", "id"], "limit": 4, "offset": 2},
        {"groupByFields": ["level"], "outputFields": ["level", "count(*)", "max(id)"]},
        {"filter": "text_match(text, 'owl') or weight < 1"},
    ),
    "entities/get": _posts("entities/get", *({"id": keys, "filter": ""} for keys in (SOME_KEYS, [1], [2]))),
    "entities/search": _posts(
        "entities/search",
        DENSE | {"outputFields": ["*"]},
        DENSE | {"searchParams": {"radius": 9000}},
        DENSE | {"groupingField": "level", "groupSize": 3, "strictGroupSize": True},
        DENSE | {"searchAggregation": FACETS | {"topHits": {"size": 2}}},
        DENSE | {"functionScore": {"functions": [BOOST]}},
        {"ids": [3], "annsField": "vector", "limit": 5},
        {"ids": [4], "annsField": "vector", "limit": 5},
        TEXT | {"data": ["grene fox"], "searchParams": {"correct_typos": True}, "outputFields": ["$query"]},
        TEXT | {"highlighter": {"params": {"highlight_search_text": True}}},
    ),
    "entities/hybrid_search": _posts("entities/hybrid_search", HYBRID),
    "entities/advanced_search": _posts("entities/advanced_search", HYBRID),
    "v1/query": _posts("/v1/vector/query", {}),
    "v1/get": _posts("/v1/vector/get", {"id": SOME_KEYS, "filter": ""}),
    "elanus/explain/search": _posts("/elanus/explain/search", DENSE),
    "elanus/explain/hybrid_search": _posts("/elanus/explain/hybrid_search", HYBRID),
    "elanus/explain/query": _posts("/elanus/explain/query", {}),
    "elanus/explain/message": [lambda reader: reader.post_message("/elanus/explain/message", method="Search")],
    "elanus/why_not/message": [lambda reader: reader.post_message("/elanus/why_not/message", id=1)],
    "elanus/why_not": _posts("/elanus/why_not", *(DENSE | {"id": key} for key in (0, 1, 2, 7, 8))),
}
"""The calls and routes that return rows, each with the kinds of read that it can make."""
SERVED_READS: Final = "elanus/map elanus/files/export v1/search"
"""They need worker processes, or a collection with one vector field, so `test_served` compares them."""
WRITES_OF_ROWS: Final = """
    Insert Upsert Delete Import entities/insert entities/upsert entities/delete jobs/import/create v1/insert v1/upsert
    v1/delete elanus/files/import elanus/demo/load elanus/update elanus/undelete
"""
"""See `test_writes`, `test_served` and `tests/nodes/proxy/test_row_edits.py`."""
WHOLE_COLLECTION: Final = """
    GetCollectionStatistics GetPartitionStatistics GetPersistentSegmentInfo GetQuerySegmentInfo GetMetrics DescribeIndex
    GetIndexStatistics GetIndexBuildProgress GetImportState ListImportTasks collections/get_stats partitions/get_stats
    segments/describe indexes/describe quotacenter/describe jobs/import/list jobs/import/describe
    jobs/import/get_progress elanus/status elanus/segments elanus/slow_queries elanus/recall
    DropCollection TruncateCollection DropPartition CreateSnapshot RestoreSnapshot ExportSnapshot
    RestoreExternalSnapshot collections/drop collections/truncate partitions/drop snapshots/create snapshots/restore
    jobs/snapshot/export jobs/snapshot/restore_external v1/collections/drop jobs/import/commit jobs/import/abort
"""
"""They count, copy or remove all rows, under privileges of their own. The guide to multitenancy lists them."""
NO_ROWS: Final = """
    CreateCollection HasCollection DescribeCollection BatchDescribeCollection ShowCollections RenameCollection
    AlterCollection AlterCollectionField AddCollectionField AlterCollectionSchema AddCollectionStructField
    AddCollectionFunction AlterCollectionFunction DropCollectionFunction LoadCollection ReleaseCollection
    GetLoadingProgress GetLoadState CreatePartition HasPartition ShowPartitions LoadPartitions ReleasePartitions
    CreateAlias AlterAlias DropAlias DescribeAlias ListAliases CreateDatabase DropDatabase AlterDatabase
    DescribeDatabase ListDatabases CreateIndex AlterIndex DropIndex GetIndexState GetReplicas CreateResourceGroup
    UpdateResourceGroups DropResourceGroup DescribeResourceGroup ListResourceGroups TransferNode TransferReplica Flush
    GetFlushState FlushAll GetFlushAllState ManualCompaction GetCompactionState GetCompactionStateWithPlans Connect
    AllocTimestamp RunAnalyzer AddFileResource RemoveFileResource ListFileResources GetVersion CheckHealth
    GetComponentStates DropSnapshot DescribeSnapshot ListSnapshots PinSnapshotData UnpinSnapshotData
    GetExportSnapshotState GetRestoreSnapshotState ListRestoreSnapshotJobs CreateCredential UpdateCredential
    ListCredUsers SelectUser SelectRole SelectGrant ListPrivilegeGroups BackupRBAC DeleteCredential CreateRole AlterRole
    DropRole OperateUserRole OperatePrivilege OperatePrivilegeV2 CreatePrivilegeGroup DropPrivilegeGroup
    OperatePrivilegeGroup RestoreRBAC CreateRowPolicy UpdateRowPolicy DropRowPolicy ListRowPolicies SetRLSPrincipalTags
    DeleteRLSPrincipalTags GetRLSPrincipalTags ListRLSPrincipals ListIndexedSegment DescribeSegmentIndexData
    CalcDistance LoadBalance RegisterLink ReplicateMessage UpdateReplicateConfiguration GetReplicateConfiguration
    collections/list collections/has collections/describe collections/get_load_state collections/create
    collections/rename collections/load collections/refresh_load collections/release collections/alter_properties
    collections/drop_properties collections/compact collections/get_compaction_state collections/flush
    collections/fields/add collections/fields/drop collections/struct_fields/add collections/add_function_field
    collections/drop_function_field collections/fields/alter_properties partitions/list partitions/has partitions/create
    partitions/load partitions/release indexes/list indexes/create indexes/drop indexes/alter_properties
    indexes/drop_properties aliases/list aliases/describe aliases/create aliases/alter aliases/drop databases/list
    databases/describe databases/create databases/drop databases/alter databases/alter_properties
    databases/drop_properties snapshots/drop snapshots/list snapshots/describe snapshots/pin snapshots/unpin
    jobs/snapshot/describe jobs/snapshot/list jobs/snapshot/export/describe users/list users/describe users/create
    users/update_password users/drop users/grant_role users/revoke_role roles/list roles/describe roles/create
    roles/alter roles/drop roles/grant_privilege roles/revoke_privilege roles/grant_privilege_v2
    roles/revoke_privilege_v2 privilege_groups/list privilege_groups/create privilege_groups/drop
    privilege_groups/add_privileges_to_group privilege_groups/remove_privileges_from_group resource_groups/list
    resource_groups/create resource_groups/describe resource_groups/drop resource_groups/alter
    resource_groups/transfer_replica collections/add_function collections/alter_function collections/drop_function
    common/run_analyzer v1/collections v1/collections/describe v1/collections/create elanus/settings elanus/log_level
    elanus/row_policies/create elanus/row_policies/update elanus/row_policies/drop elanus/row_policies/list
    elanus/principals/set_tags elanus/principals/get_tags elanus/principals/delete_tags elanus/principals/list
    elanus/leases/list elanus/leases/end elanus/jobs/list elanus/jobs/cancel
    elanus/erase elanus/erase/describe elanus/keys/create elanus/keys/list elanus/keys/revoke
    elanus/history elanus/session elanus/files/propose elanus/demo/embed elanus/demo/queries
"""


def test_every_call_and_route_is_classified() -> None:
    """A new call or route fails here until someone has decided what row policies mean for it."""
    version_1 = (f"v1/{name}" for name in (*version1.GET_PATHS, *version1.POST_PATHS))
    served = [*CALLS, *PATHS, *version_1, *(f"elanus/{name}" for name in ELANUS_PATHS)]
    others = f"{SERVED_READS} {WRITES_OF_ROWS} {WHOLE_COLLECTION} {NO_ROWS}".split()
    assert sorted(served) == sorted([*READS_OF_ROWS, *others])


_VARYING: Final = frozenset(
    ("collectionName", "sessionTs", "token", "allSearchCount", "profile", "breakdown", "advice")
)
"""Members that name the collection, a time or its total row count. EXPLAIN's have a test of their own."""


def _comparable(value: Any) -> Any:
    if hasattr(value, "DESCRIPTOR"):
        value = MessageToDict(value)
    if isinstance(value, dict):
        varying = _VARYING | {"text"} if "profile" in value else _VARYING
        return {key: _comparable(one) for key, one in value.items() if key not in varying}
    if isinstance(value, list):
        return list(map(_comparable, value))
    return pytest.approx(value, rel=1e-5) if isinstance(value, float) else value


async def _outcome(read: Read, reader: Reader) -> Any:
    try:
        return _comparable(await read(reader))
    except RefusedError as error:
        return str(error)
    except ElanusError as error:
        return f"{error.code}: {error.message}"


async def _fill(server: Server, name: str, rows: list[Row]) -> None:
    """Seal the even keys, leave the others growing, and delete a few of both."""
    for part in (0, 1):
        if some := [row for row in rows if row["id"] % 2 == part]:
            await server.post("entities/insert", collectionName=name, data=some)
        if not part:
            await Client(server.world, name).flush()
    await server.post("entities/delete", collectionName=name, filter="id in [7, 8, 30]")


@pytest.mark.parametrize(
    "seed",
    [
        0,
        *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(1, 3)),
        *(pytest.param(seed, marks=[pytest.mark.extended, pytest.mark.soak]) for seed in range(3, 150)),
    ],
)
def test_every_read_equals_that_of_only_the_permitted_rows(seed: int) -> None:
    rng = random.Random(seed)
    by_owner, shards = seed % 3 == 2, 1 + (seed % 4 != 3)
    rows = [random_row(rng, key, by_owner=by_owner) for key in range(ROW_COUNT)]
    policies = random_policies(rng)

    async def scenario(world: World) -> None:
        server = Server(world)
        await server.create(by_owner=by_owner, shards=shards)
        await _fill(server, "c", rows)
        await server.protect(False)
        await server.add_policies(policies, READS)
        await server.protect()
        for number, principal in enumerate(rng.sample(PRINCIPALS, 2)):
            tags, reference, filter = random_tags(rng), f"reference{number}", rng.choice(FILTERS) if number else ""
            await server.set_tags(principal, **tags)
            await server.create(reference, by_owner=by_owner, shards=shards)
            await _fill(server, reference, [row for row in rows if permits(policies, row, principal, tags)])
            for name, reads in READS_OF_ROWS.items():
                for position, read in enumerate(reads):
                    expected = await _outcome(read, Reader(server, reference, "", filter))
                    context = name, position, [one.text for one in policies], principal, tags, filter
                    assert not isinstance(expected, str) or "IDs do not exist" in expected, (expected, context)
                    assert await _outcome(read, Reader(server, "c", principal, filter)) == expected, context
                    if not number:
                        denied = await _outcome(read, Reader(server, "c", "", filter))
                        assert denied.startswith("1401") and "rls_principal is required" in denied, context

    play(scenario, Options(codec=seed % 2 == 1), seed=seed)


async def _owned(world: World, *, by_owner: bool = False, shards: int = 2, **properties: Any) -> Server:
    """Create a protected collection in which the principals own the keys in turn."""
    server, rng = Server(world), random.Random(0)
    await server.create(by_owner=by_owner, shards=shards, properties=properties)
    await _fill(server, "c", [random_row(rng, key, owner=PRINCIPALS[key // 2 % 2]) for key in range(ROW_COUNT)])
    await server.protect()
    await server.add_policy("own")
    return server


def _small_search(principal: str, filter: str) -> SearchRequest:
    """Return a search that runs as a bound plan."""
    return SearchRequest(
        collection="c",
        queries=np.array([POINT], np.float32),
        query_type=DataType.FLOAT_VECTOR,
        params={**IN_VECTOR, "topk": "5"},
        filter=filter,
        principal=principal,
        consistency=Consistency(ConsistencyLevel.EVENTUALLY),
    )


@pytest.mark.parametrize("codec", [False, True])
def test_alternating_principals_share_no_plan_filter_or_iterator(codec: bool) -> None:
    async def scenario(world: World) -> None:
        server = await _owned(world)
        client = Client(world)
        for _ in range(3):
            for owner, principal in enumerate(PRINCIPALS[:2]):
                own = [key for key in range(ROW_COUNT) if key // 2 % 2 == owner and key not in (7, 8, 30)]
                for filter in ("", "weight > 0"):
                    hits = await client.search(POINT, 100, params=IN_VECTOR, filter=filter, principal=principal)
                    assert sorted(key for key, _ in hits) == own
                for key in (0, 2, 1, 3):
                    assert await client.ids(f"id in [{key}]", principal=principal) == [key] * (key in own)
                for filter in ("", "weight > 0"):
                    keys = (await world.proxy.search(_small_search(principal, filter))).keys.values
                    assert len(keys) == 5 and set(keys) <= set(own)

        first = await Reader(server, "c", "ada", "").search_page(0)
        cursor = first.results.search_iterator_v2_results
        for principal in ("bo", "ada", "bo"):
            page = await Reader(server, "c", principal, "").search_page(
                cursor.last_bound, cursor.token, first.session_ts
            )
            assert list(page.results.fields_data[0].scalars.string_data.data) == [principal] * 7

    play(scenario, Options(codec=codec))


def test_each_read_needs_a_policy_for_its_own_action() -> None:
    reads = {
        "search": READS_OF_ROWS["Search"][0],
        "search_iterator": _search_pages,
        "hybrid_search": READS_OF_ROWS["HybridSearch"][0],
        "query": READS_OF_ROWS["Query"][0],
        "query_iterator": READS_OF_ROWS["Query"][1],
    }

    async def scenario(world: World) -> None:
        server = await _owned(world, shards=1)
        for allowed in reads:
            body = {"policyName": "own", "policyType": "permissive", "actions": [allowed], "usingExpr": OWN}
            await server.post("/elanus/row_policies/update", **body)
            for action, read in reads.items():
                outcome = await _outcome(read, Reader(server, "c", "ada", ""))
                assert (f"1401: {action} operation denied by RLS: no applicable using" in outcome) == (
                    action != allowed
                )
        await server.post("/elanus/row_policies/update", **body | {"policyType": "restrictive", "actions": ["query"]})
        assert await server.ids("ada") == []

    play(scenario)


def test_explain_shows_no_stage_of_a_shard_to_a_principal() -> None:
    def names(stage: dict[str, Any]) -> set[str]:
        return {stage["name"]}.union(*map(names, stage["children"]))

    async def scenario(world: World) -> None:
        server = await _owned(world)
        body = DENSE | {"filter": "weight > 0.7"}
        whole = await server.post("/elanus/explain/search", **body, skipRls=True)
        restricted = await server.post("/elanus/explain/search", **body, rlsPrincipal="ada")
        assert names(whole["profile"]) >= {"prune", "filter"}
        assert names(restricted["profile"]) <= {"search", "plan", "call", "reduce", "reply"}

    play(scenario)


def test_an_equality_policy_prunes_partitions_and_satisfies_their_isolation() -> None:
    async def scenario(world: World) -> None:
        await _owned(world, by_owner=True, shards=1)
        await world.settle()
        client, searched = Client(world), []
        for how in ({"principal": "ada"}, {"skip_rls": True, "filter": 'owner == "ada"'}, {"skip_rls": True}):
            await client.search(POINT, params=IN_VECTOR, **how)  # The recall monitor repeats the first of its kind.
            before = SEARCHED_SEGMENTS.value
            await client.search(POINT, params=IN_VECTOR, **how)
            searched.append(SEARCHED_SEGMENTS.value - before)
        assert searched == [1, 1, 2]

        server, properties = Server(world), {"partitionkey.isolation": True, "rls.enabled": True}
        schema = {"fields": [one for one in fields(by_owner=True)["fields"] if one["fieldName"] != "terms"]}
        index = [{"fieldName": "vector", "indexType": "HNSW", "metricType": "L2"}]
        await server.post(
            "collections/create", collectionName="i", schema=schema, indexParams=index, properties=properties
        )
        await Client(world, "i").load()
        await server.add_policy("own", collectionName="i")
        assert await Client(world, "i").search(POINT, principal="ada") == []
        with pytest.raises(ElanusError, match="partition key isolation"):
            await Client(world, "i").search(POINT, skip_rls=True)

    play(scenario)


def test_a_shard_refuses_a_read_that_carries_no_policy() -> None:
    async def scenario(world: World) -> None:
        await _owned(world, shards=1)
        described = await world.proxy.describe_collection(CollectionRequest(collection="c"))
        read = ShardRead(
            vchannel=described.virtual_channels[0],
            level=ConsistencyLevel.STRONG,
            schema_version=described.schema.version,
        )
        with pytest.raises(SchemaChangedError):
            await world.process.streaming.query(read)

    play(scenario)
