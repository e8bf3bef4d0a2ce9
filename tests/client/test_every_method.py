"""Every public method of pymilvus's two clients works with its default arguments, or is documented as rejected."""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import grpc
import pymilvus
import pytest
from pymilvus import AnnSearchRequest, AsyncMilvusClient, DataType, Function, FunctionType, MilvusClient, RRFRanker

from tests.support.servers import LocalServer

pytestmark = [pytest.mark.extended, pytest.mark.skipif(pymilvus.__version__ < "3", reason="needs the newest pymilvus")]

COMPATIBILITY: Final = Path(__file__).parents[2] / "docs/reference/compatibility.md"
POLL_S: Final = 0.05
REJECTED: Final = {
    "dump_messages": "DumpMessages",
    "get_refresh_external_collection_progress": "GetRefreshExternalCollectionProgress",
    "get_replicate_configuration": "GetReplicateConfiguration",
    "get_replicate_info": "GetReplicateInfo",
    "list_refresh_external_collection_jobs": "ListRefreshExternalCollectionJobs",
    "refresh_external_collection": "RefreshExternalCollection",
    "update_replicate_configuration": "UpdateReplicateConfiguration",
}
"""The call that each rejected method makes."""
ORDER: Final = """
    get_server_type get_server_version create_schema create_field_schema create_struct_field_schema prepare_index_params
    create_database describe_database alter_database_properties drop_database_properties list_databases use_database
    using_database drop_database
    create_collection has_collection list_collections describe_collection alter_collection_properties
    drop_collection_properties add_collection_field alter_collection_field create_index list_indexes describe_index
    alter_index_properties drop_index_properties
    create_partition has_partition list_partitions load_partitions load_collection refresh_load get_load_state
    describe_replica insert upsert delete get query search hybrid_search query_iterator search_iterator session
    run_analyzer flush flush_all get_flush_all_state get_collection_stats get_partition_stats list_segments
    list_persistent_segments list_loaded_segments compact get_compaction_state get_compaction_plans
    list_compaction_tasks optimize
    create_alias alter_alias describe_alias list_aliases drop_alias
    create_snapshot describe_snapshot list_snapshots pin_snapshot_data unpin_snapshot_data restore_snapshot
    get_restore_snapshot_state list_restore_snapshot_jobs
    create_resource_group describe_resource_group list_resource_groups update_resource_groups transfer_replica
    add_file_resource list_file_resources remove_file_resource
    create_user update_user update_password describe_user list_users create_role alter_role describe_role list_roles
    grant_role grant_privilege revoke_privilege grant_privilege_v2 revoke_privilege_v2 revoke_role drop_role drop_user
    create_privilege_group add_privileges_to_group list_privilege_groups remove_privileges_from_group
    drop_privilege_group
    create_row_policy update_row_policy list_row_policies drop_row_policy set_rls_principal_tags get_rls_principal_tags
    list_rls_principals delete_rls_principal_tags
    release_partitions drop_partition release_collection drop_resource_group drop_snapshot
    add_function_field alter_collection_function drop_index
    drop_collection_function add_collection_function drop_function_field add_collection_struct_field
    drop_collection_field truncate_collection rename_collection drop_collection
"""
"""The other methods, each after those that create what it needs."""


def make_arguments() -> tuple[dict[str, Any], dict[str, dict[str, Any]]]:
    """Return a value for each required parameter by its name, and by method those that it needs in their place."""
    schema = MilvusClient.create_schema().add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    schema.add_field("text", DataType.VARCHAR, max_length=99, enable_analyzer=True)
    bm25 = Function("words", FunctionType.BM25, ["text"], ["sparse"])
    vectors, struct = [[1.0, 0.0]], MilvusClient.create_struct_field_schema().add_field("size", DataType.INT64)
    by_parameter = {
        **dict.fromkeys(("collection_name", "source_collection_name", "old_name"), "notes"),
        **dict.fromkeys(("alias", "db_name", "group_name", "name", "partition_name", "policy_name"), "extra"),
        **dict.fromkeys(("principal_name", "role_name", "snapshot_name", "user_name", "field_name"), "extra"),
        **dict.fromkeys(("description", "texts", "cluster_id", "pchannel", "source_cluster_id"), "words"),
        **dict.fromkeys(("password", "old_password", "new_password"), "password"),
        **dict.fromkeys(("source", "source_group"), "__default_resource_group"),
        **dict.fromkeys(("target", "target_group", "target_pchannel"), "extra"),
        **dict.fromkeys(("num_replica", "num_replicas", "job_id"), 1),
        "actions": ["query"],
        "clusters": [{"cluster_id": "a", "connection_param": {"uri": "unused", "token": ""}, "pchannels": ["a"]}],
        "configs": {"extra": pymilvus.client.types.ResourceGroupConfig()},
        "data": [{"id": key, "vector": [1, key], "text": "words"} for key in range(3)],
        "data_type": DataType.INT64,
        "field_params": {"mmap.enabled": True},
        "field_schema": MilvusClient.create_field_schema("sparse", DataType.SPARSE_FLOAT_VECTOR),
        "func": bm25,
        "function": bm25,
        "function_name": "words",
        "ids": [1],
        "index_name": "vector",
        "index_params": MilvusClient.prepare_index_params("vector", metric_type="L2"),
        "max_capacity": 4,
        "new_name": "renamed",
        "object_name": "*",
        "object_type": "Collection",
        "partition_names": ["extra"],
        "path": "words.txt",
        "policy_type": "permissive",
        "privilege": "Query",
        "privileges": ["Query"],
        "properties": {"mmap.enabled": True},
        "property_keys": ["mmap.enabled"],
        "reqs": [AnnSearchRequest(vectors, "vector", {}, 1)],
        "start_message_id": {"id": "1", "wal_name": "Kafka"},
        "struct_schema": struct,
        "tags": {"team": "a"},
        "target_collection_name": "restored",
    }
    sparse_index = MilvusClient.prepare_index_params("sparse", index_type="SPARSE_INVERTED_INDEX", metric_type="BM25")
    by_method: dict[str, dict[str, Any]] = {
        "add_collection_field": {"nullable": True},
        "add_collection_struct_field": {"field_name": "parts", "nullable": True},
        "add_function_field": {"index_params": sparse_index},
        "create_collection": {"schema": schema, "properties": {"rls.enabled": "false"}},
        "create_row_policy": {"using_expr": "id == 0"},
        "delete": {"ids": [2]},
        "drop_collection": {"collection_name": "renamed"},
        "drop_collection_field": {"field_name": "extra"},
        "drop_index": {"index_name": "sparse"},
        "get_flush_all_state": {"flush_all_ts": 1},  # Without it, pymilvus fails before it sends anything.
        "list_aliases": {"collection_name": "notes"},  # So does its asynchronous client here.
        "hybrid_search": {"ranker": RRFRanker()},
        "query": {"filter": "id > 0"},
        "search": {"data": vectors},
        "search_iterator": {"data": vectors},
        "update_replicate_configuration": {"clusters": by_parameter["clusters"]},
        "update_row_policy": {"using_expr": "id == 1"},
        "using_database": {"db_name": "default"},
    }
    return by_parameter, by_method


def list_methods(kind: type) -> set[str]:
    return {name for name, _ in inspect.getmembers(kind, callable) if not name.startswith("_")}


class Caller:
    """Calls a client's methods with only their required arguments, and those without which they mean nothing."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self._by_parameter, self._by_method = make_arguments()

    async def call(self, name: str) -> Any:
        method = getattr(self._client, name)
        required = [
            parameter.name
            for parameter in inspect.signature(method).parameters.values()
            if parameter.default is parameter.empty and parameter.kind is parameter.POSITIONAL_OR_KEYWORD
        ]
        arguments = {parameter: self._by_parameter[parameter] for parameter in required}
        result = method(**arguments | self._by_method.get(name, {}))
        if inspect.isawaitable(result):
            result = await result
        if inspect.isgenerator(result):
            result = list(result)
        elif inspect.isasyncgen(result):
            result = [item async for item in result]
        if name in ("compact", "restore_snapshot"):
            self._by_parameter["job_id"] = result
        elif name == "get_restore_snapshot_state" and result.progress < 100:
            await asyncio.sleep(POLL_S)  # The restore pins its snapshot.
            return await self.call(name)
        elif name == "pin_snapshot_data":
            self._by_parameter["pin_id"] = result
        return result


@pytest.mark.parametrize("kind", [MilvusClient, AsyncMilvusClient])
def test_every_method_works_or_is_listed_as_rejected(kind: type, serve: Callable[..., LocalServer]) -> None:
    methods = list_methods(kind)
    assert methods <= {*ORDER.split(), *REJECTED, "close"}
    documented = re.findall(r"`(\w+)`", COMPATIBILITY.read_text().partition("### Rejected calls")[2])
    assert set(REJECTED.values()) <= set(documented)
    server = serve()
    (server.folder / "objects/words.txt").write_text("words\n")

    async def call_all() -> dict[str, str]:
        caller, failures = Caller(kind(server.uri)), {}
        for name in sorted(methods & REJECTED.keys()):
            with pytest.raises((pymilvus.MilvusException, grpc.RpcError), match=r"code=10,|UNIMPLEMENTED"):
                await caller.call(name)
        for name in filter(methods.__contains__, ORDER.split()):
            try:
                await caller.call(name)
            except (pymilvus.MilvusException, grpc.RpcError) as error:
                failures[name] = str(error)
        await caller.call("close")
        return failures

    failures = asyncio.run(call_all())
    assert not failures, "\n".join(f"{name}: {error}" for name, error in failures.items())


def test_segments_are_listed_by_their_state(serve: Callable[..., LocalServer]) -> None:
    client, states = MilvusClient(serve().uri), pymilvus.client.types.SegmentState
    client.create_collection("notes", dimension=2)
    client.insert("notes", {"id": 1, "vector": [1, 0]})
    client.flush("notes")
    counts = [len(client.list_segments("notes", chosen)) for chosen in (None, [states.Flushed], [states.Dropped])]
    assert counts == [1, 1, 0]
