"""Both clients on real servers: threads, fork, TLS with logins, schema changes, and restarts of an embedded store."""

from __future__ import annotations

import asyncio
import os
import pickle
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest
from pymilvus import DataType, MilvusClient, MilvusException

import elanus
from elanus.app import embedded_link
from tests.app.test_embedded import folder, helper_pid, is_gone, short_lives  # noqa: F401
from tests.support.certificates import Authority
from tests.support.servers import LocalServer
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

FORKING = """
import multiprocessing, sys, elanus
client = elanus.connect(sys.argv[1])

def work(key):
    client.insert("notes", {"id": key, "vector": [key, 1.0]})
    assert client.has_collection("notes")
    return client.search("notes", [[key, 1.0]], limit=1)

work(1000), work(1001)
with multiprocessing.get_context("fork").Pool(3) as pool:
    running = pool.map_async(work, range(2000, 2030))
    own = [work(key)[0][0].id for key in range(3000, 3030)]
    assert [found[0][0].id for found in running.get(60)] + own == [*range(2000, 2030), *range(3000, 3030)]
"""


def create_notes(client: Any) -> Any:
    return client.create_collection("notes", 2, metric_type="L2", consistency_level="Session")


def test_threads_and_forked_children_share_a_client(serve: Callable[..., LocalServer]) -> None:
    uri = serve().uri
    client = elanus.connect(uri)
    create_notes(client)

    def work(key: int) -> int:
        client.insert("notes", {"id": key, "vector": np.float32([key, 1])})
        assert client.get("notes", key, ["id"]) == [{"id": key}]
        return int(client.search("notes", np.float32([[key, 1]]), limit=1)[0][0]["id"])

    with ThreadPoolExecutor(8) as pool:
        assert list(pool.map(work, range(100))) == list(range(100))
    if hasattr(os, "fork"):
        subprocess.run([sys.executable, "-c", FORKING, uri], check=True, timeout=120)


def test_session_reads_see_writes_and_schema_changes_of_plain_clients(serve: Callable[..., LocalServer]) -> None:
    uri = serve().uri
    client, other = elanus.connect(uri), MilvusClient(uri.replace("127.0.0.1", "localhost"))
    create_notes(client)
    for key in (1, 2):
        client.insert("notes", {"id": key, "vector": [1, 2]})
    other.add_collection_field("notes", "year", DataType.INT64, nullable=True)
    client.insert("notes", {"id": 3, "vector": [1, 2], "year": 2026})
    assert client.query("notes", "year > 0", ["year"]) == [{"id": 3, "year": 2026}]
    assert MilvusClient(uri)._get_connection()._stub.__module__.startswith("pymilvus")
    client.create_database("other")
    client.use_database("other")
    with pytest.raises(MilvusException, match="collection not found"):
        client.query("notes", "year > 0", ["year"])


@pytest.mark.extended
def test_tls_logins_and_privileges_apply(serve: Callable[..., LocalServer], tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    own, theirs = authority.issue("server"), authority.issue("client")
    tls = ("--tls-certificate", own.certificate, "--tls-key", own.key, "--tls-authority", authority.certificate)
    uri = f"https://localhost:{serve('--access', *map(str, tls)).address.rpartition(':')[2]}"
    files = {"ca_pem_path": authority.certificate, "client_pem_path": theirs.certificate, "client_key_path": theirs.key}
    options = {name: str(path) for name, path in files.items()}
    root = elanus.connect(uri, token="root:Milvus", **options)
    create_notes(root)
    root.create_user("reader", "first-secret")
    root.create_role("readers")
    root.grant_role("reader", "readers")
    root.grant_privilege_v2("readers", "Search", "notes", "default")
    reader = elanus.connect(uri, user="reader", password="first-secret", **options)
    for _ in range(2):
        root.insert("notes", [{"id": key, "vector": [key, 1]} for key in range(20_000)])
        assert reader.search("notes", [[7, 1]], limit=1, consistency_level="Strong")[0][0].id == 7
        with pytest.raises(grpc.RpcError) as denied:
            reader.delete("notes", filter="id > 0")
        assert denied.value.code() == grpc.StatusCode.PERMISSION_DENIED
    assert root.is_direct and reader.is_direct
    root.update_password("reader", "first-secret", "second-secret")
    with pytest.raises(grpc.RpcError) as denied:
        reader.search("notes", [[7, 1]], limit=1, consistency_level="Strong")
    assert denied.value.code() == grpc.StatusCode.UNAUTHENTICATED
    root.update_password("root", "Milvus", "third-secret", reset_connection=True)
    assert root.list_collections() == ["notes"]

    async def search() -> None:
        async with await elanus.connect_async(uri, token="reader:second-secret", **options) as client:
            found = await asyncio.gather(*(client.search("notes", [[key, 1]], limit=1) for key in range(8)))
            assert [hits[0][0].id for hits in found] == list(range(8))
            assert client.is_direct

    asyncio.run(search())


def test_an_async_client_restarts_an_embedded_server(folder: Path) -> None:  # noqa: F811
    async def work() -> None:
        client = await elanus.connect_async(folder)
        await create_notes(client)
        await asyncio.gather(*(client.insert("notes", {"id": key, "vector": [key, 1]}) for key in range(100)))
        os.kill(helper_pid(folder), 9)
        assert await client.query("notes", output_fields=["count(*)"]) == [{"count(*)": 100}]
        killed = helper_pid(folder)
        os.kill(killed, 9)
        wait_until(lambda: is_gone(killed))
        elanus.connect(folder).close()  # so the next write finds its connection closed
        await client.insert("notes", {"id": 100, "vector": [1, 1]})
        assert await client.query("notes", output_fields=["count(*)"]) == [{"count(*)": 101}]
        await client.close()

    asyncio.run(work())
    wait_until(lambda: is_gone(helper_pid(folder)))


def test_an_async_client_waits_for_the_exit_of_an_embedded_server(
    folder: Path,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The killed server refuses connections while its presence connection still looks open."""

    async def work() -> None:
        client = await elanus.connect_async(folder)
        await create_notes(client)
        await client.insert("notes", {"id": 1, "vector": [1, 1]})
        killed, looks_open, is_open = helper_pid(folder), [True, True], embedded_link.is_open
        os.kill(killed, 9)
        wait_until(lambda: is_gone(killed))
        monkeypatch.setattr(embedded_link, "is_open", lambda link: looks_open.pop() if looks_open else is_open(link))
        assert await client.query("notes", output_fields=["count(*)"]) == [{"count(*)": 1}]
        await client.close()

    asyncio.run(work())


def test_the_first_result_of_a_shape_is_like_the_later_ones(serve: Callable[..., LocalServer]) -> None:
    client = elanus.connect(serve().uri)
    create_notes(client)
    client.insert("notes", {"id": 1, "vector": [1.0, 1.0]})
    results = [client.search("notes", [[1.0, 1.0]], limit=1) for _ in range(3)]
    assert len(set(map(type, results))) == 1 and pickle.loads(pickle.dumps(results)) == results
    assert len({type(client.query("notes", "id > 0", output_fields=["id"])) for _ in range(3)}) == 1
    client.close()
