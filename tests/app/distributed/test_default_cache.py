"""The cache of a query node without `cluster.cache`: its directory, its limit, and what stopped nodes leave."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from elanus.app.config.settings import ClusterSettings, Settings
from elanus.app.distributed.default_cache import DefaultCache
from elanus.app.distributed.process import Node
from elanus.base.limits import MIB
from elanus.base.runtime.system_files import SystemFiles
from elanus.objects.cache import CachedObjectStore
from elanus.objects.memory import MemoryObjectStore

SETTINGS = Settings(cluster=ClusterSettings(store="s3://bucket/store", cache_bytes_max=MIB))


@pytest.fixture(autouse=True)
def cache_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def test_each_node_locks_a_directory_of_its_cluster_and_a_successor_reuses_it() -> None:
    caches = [DefaultCache(SystemFiles(), cluster_id) for cluster_id in "aab"]
    assert len({cache.directory for cache in caches}) == 3
    caches[0].release()
    caches.append(DefaultCache(SystemFiles(), "a"))
    assert caches[3].directory == caches[0].directory
    for cache in caches:
        cache.release()


def test_purge_takes_only_erased_and_partial_files_from_stopped_nodes() -> None:
    async def main() -> None:
        store, keys = MemoryObjectStore(), [f"collection/1/shard/segments/{number}-t/file" for number in range(2)]
        for key in keys:
            await store.put(key, b"rows")
        files = SystemFiles()
        nodes = [Node("query", SETTINGS) for _ in range(3)]
        caches: list[CachedObjectStore] = []
        for node in nodes:
            cache = await node._add_cache(store, "a")
            assert isinstance(cache, CachedObjectStore)
            assert cache._limits.disk_bytes_max > node._host.runtime.memory.limit_bytes > MIB
            for key in keys:
                await cache.map(key)
            files.create(f"{cache.directory}/download.part").close()
            caches.append(cache)
        own, stopped, running = caches
        assert nodes[1]._default_cache is not None
        nodes[1]._default_cache.release()
        await store.delete(keys[0])
        await own.purge()
        assert [f"{stopped.directory}/{name}" for name in files.list(stopped.directory)] == [
            stopped.local_path(keys[1])
        ]
        assert len(files.list(running.directory)) == 3
        for node in nodes:
            assert node._default_cache is not None
            node._default_cache.release()
            await node._host.close()

    asyncio.run(main())


def test_node_that_cannot_write_there_runs_without_a_cache_and_says_so(tmp_path: Path) -> None:
    async def main() -> None:
        (tmp_path / "cache").write_text("a file, where a directory should be")
        node, store = Node("query", SETTINGS), MemoryObjectStore()
        assert await node._add_cache(store, "a") is store
        report = await node._host.telemetry.monitor.process_report()
        assert "cache_missing" in [warning.kind for warning in report.warnings]
        await node._host.close()

    asyncio.run(main())
