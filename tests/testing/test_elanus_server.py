"""The public `elanus_server` pytest fixture."""

from __future__ import annotations

from typing import Any

import pytest
from pymilvus import MilvusClient, MilvusException
from pymilvus.client.types import Status

from elanus.testing.plugin import ElanusServer, ServerProcess
from tests.support.waiting import wait_until


def rows(count: int) -> list[dict[str, Any]]:
    return [{"id": number, "vector": [float(number), 0.0]} for number in range(count)]


def queried_once_reconnected(client: MilvusClient) -> list[dict[str, Any]]:
    """Return all rows, retrying because gRPC fails calls for a few seconds after a broken handshake."""

    def query() -> tuple[list[dict[str, Any]]] | None:
        try:
            return (list(client.query("c", filter="id >= 0", output_fields=["id"])),)
        except MilvusException as error:
            if error.code != Status.CONNECT_FAILED:
                raise
            return None

    (all_rows,) = wait_until(query, "a connection")
    return all_rows


@pytest.mark.slow
def test_each_test_gets_an_empty_store_from_one_process(elanus_server_process: ServerProcess, tmp_path: Any) -> None:
    for number in range(4):
        server = ElanusServer(elanus_server_process, str(tmp_path / str(number)))
        client = MilvusClient(server.uri)
        assert client.list_collections() == []
        client.create_collection("c", dimension=2)
        client.close()
        server.close()


@pytest.mark.slow
def test_acknowledged_writes_survive_restarts(elanus_server: ElanusServer) -> None:
    client = MilvusClient(elanus_server.uri)
    client.create_collection("c", dimension=2, consistency_level="Strong")
    client.insert("c", rows(10))
    client.close()
    elanus_server.restart()
    client = MilvusClient(elanus_server.uri)
    assert len(client.query("c", filter="id >= 0")) == 10
    client.close()


@pytest.mark.slow
def test_injected_faults_lose_no_acknowledged_write(elanus_server: ElanusServer) -> None:
    client = MilvusClient(elanus_server.uri)
    client.create_collection("c", dimension=2, consistency_level="Strong")
    acknowledged = set()
    for row in rows(40):
        elanus_server.meet(delayed=0.2, delay_s=0.05, refused=0.05, reply_lost=0.1, seed=row["id"])
        try:
            client.upsert("c", [row], timeout=5)
            acknowledged.add(row["id"])
        except MilvusException:
            # Otherwise all remaining writes would fail at once, within gRPC's reconnection backoff.
            elanus_server.calm()
            queried_once_reconnected(client)
    elanus_server.calm()
    found = {row["id"] for row in queried_once_reconnected(client)}
    client.close()
    assert acknowledged <= found
    assert acknowledged
