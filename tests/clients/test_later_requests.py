"""Unsupported pymilvus 3 features are rejected by name and change nothing."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pymilvus
import pytest
from pymilvus import DataType, MilvusClient, MilvusException

from tests.support.servers import LocalServer

if not hasattr(pymilvus, "FunctionChain"):
    pytest.skip("the installed pymilvus can't ask for these", allow_module_level=True)

ROWS = [{"id": key, "vector": [float(key), 1.0], "price": 10 - key, "version": 5} for key in range(1, 6)]


def vectors() -> Any:
    schema = MilvusClient.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    return schema


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Any:
    server = LocalServer(tmp_path_factory.mktemp("server")).wait_ready()
    made = MilvusClient(server.uri)
    schema = vectors()
    schema.add_field("price", DataType.INT64)
    schema.add_field("version", DataType.INT64)
    index = made.prepare_index_params("vector", index_type="FLAT", metric_type="L2")
    made.create_collection("c", schema=schema, index_params=index, consistency_level="Strong")
    made.insert("c", ROWS)
    yield made
    made.close()
    server.kill()


REFUSED: dict[str, Callable[[MilvusClient], Any]] = {
    "namespace.enabled": lambda client: client.alter_collection_properties("c", {"namespace.enabled": "true"}),
}


@pytest.mark.slow
@pytest.mark.parametrize("what", REFUSED)
def test_unsupported_feature_is_rejected(client: MilvusClient, what: str) -> None:
    with pytest.raises(MilvusException, match=rf"{what}.*: service unimplemented"):
        REFUSED[what](client)
    assert list(client.query("c", "id > 0", output_fields=["id", "vector", "price", "version"])) == ROWS
    assert client.list_collections() == ["c"]


@pytest.mark.slow
def test_row_level_security_options_are_ignored_without_policies(client: MilvusClient) -> None:
    assert len(client.query("c", "id > 0", rls_principal="alice", skip_rls=True)) == len(ROWS)
    assert len(client.search("c", [[0.0, 1.0]], rls_principal="alice")[0]) == len(ROWS)
