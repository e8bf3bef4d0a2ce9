"""Every string key works in Elanus's clients, and the asynchronous one works on any event loop."""

from __future__ import annotations

import asyncio
import gc
import shutil
import warnings
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import elanus
from elanus.client.connector import Connector
from tests.support.servers import LocalServer

pytestmark = pytest.mark.slow
STEMS = (
    "a\\b",
    "a\\",
    "it's",
    'the "best"',
    "two\nlines",
    "\r",
    " pad ",
    "\0",
    "\t\x1b",
    "{x}",
    '{"pk":1}',
    "é😀\u2028",
)
KEYS = sorted(["", "plain", "elanus-key:", "','plain", *STEMS, *(f"{stem}{stem}" for stem in STEMS)])


@pytest.fixture(scope="module")
def uri(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    server = LocalServer(tmp_path_factory.mktemp("data"), "--access").wait_ready()
    yield server.uri
    server.kill()


@pytest.fixture
def client(uri: str) -> Iterator[Any]:
    with closing(elanus.connect(uri, token="root:Milvus")) as client:
        client.drop_collection("keys")
        client.create_collection("keys", 2, id_type="string", max_length=99, consistency_level="Strong")
        client.insert("keys", [{"id": key, "vector": [1, 2]} for key in KEYS])
        yield client


def drain(iterator: Any) -> list[str]:
    keys: list[str] = []
    while len(keys) <= len(KEYS) and (batch := iterator.next()):
        keys += [row["id"] for row in batch]
    iterator.close()
    return keys


def test_get_and_delete(client: Any, uri: str) -> None:
    async_client = asyncio.run(elanus.connect_async(uri, token="root:Milvus"))
    for count, key in enumerate(KEYS, 1):
        assert [row["id"] for row in client.get("keys", [key])] == [key]
        assert [row["id"] for row in client.query("keys", ids=[key], graceful_time=1)] == [key]  # not the fast path
        assert [row["id"] for row in asyncio.run(async_client.get("keys", [key]))] == [key]
        client.delete("keys", ids=[key]) if count % 2 else asyncio.run(async_client.delete("keys", ids=[key]))
        assert sorted(row["id"] for row in client.query("keys", limit=99)) == KEYS[count:]
    asyncio.run(async_client.close())


def test_iterators(client: Any, tmp_path: Path) -> None:
    for condition in (None, 'id != "elanus-cursor-a"'):
        assert drain(client.query_iterator("keys", batch_size=1, filter=condition)) == KEYS
    assert sorted(drain(client.search_iterator("keys", [[1, 2]], batch_size=2))) == KEYS
    checkpoint, copy = tmp_path / "checkpoint", tmp_path / "copy"
    iterator = client.query_iterator("keys", batch_size=1, iterator_cp_file=str(checkpoint))
    for count in range(1, len(KEYS)):
        iterator.next()
        shutil.copy(checkpoint, copy)
        assert drain(client.query_iterator("keys", iterator_cp_file=str(copy))) == KEYS[count:]
        assert drain(client.query_iterator("keys", offset=count)) == KEYS[count:]
    iterator.close()


@pytest.mark.parametrize("is_direct", [True, False])
def test_async_client_on_many_loops(client: Any, uri: str, is_direct: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not is_direct:
        monkeypatch.setattr(Connector, "is_declined", lambda _: True)
        monkeypatch.setattr("elanus.client.binding.Binding.plan", lambda *_: None)

    async def insert(number: int) -> None:
        await asyncio.gather(*(shared.insert("keys", {"id": f"n{number}-{part}", "vector": [1, 2]}) for part in "ab"))

    gc.collect()
    with warnings.catch_warnings(record=True) as caught, asyncio.Runner() as paused:
        warnings.simplefilter("always", ResourceWarning)
        shared = paused.run(elanus.connect_async(uri, token="root:Milvus", dedicated=True))
        paused.run(insert(0))
        for number in range(1, 4):
            asyncio.run(insert(number))
        with ThreadPoolExecutor(3) as threads:
            list(threads.map(lambda number: asyncio.run(insert(number)), range(4, 10)))
        paused.run(insert(10))
        assert shared.is_direct == is_direct
        asyncio.run(shared.close())
        paused.run(asyncio.sleep(0))
        gc.collect()
    assert not [str(warning.message) for warning in caught if warning.category is ResourceWarning]
    assert client.query("keys", "id like 'n%'", ["count(*)"]) == [{"count(*)": 22}]
