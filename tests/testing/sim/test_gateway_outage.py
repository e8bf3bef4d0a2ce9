"""The real client of a remote store in the simulator, behind a gateway that answers 404 for a while."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
from obstore import exceptions

from elanus.base.errors import ElanusError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.requests import CollectionRequest
from elanus.model.snapshots import CreateSnapshotRequest
from elanus.nodes.coordinator.backup import file_pins
from elanus.nodes.coordinator.jobs.quarantine import Quarantine
from elanus.objects import paths, remote
from elanus.objects.conditional_put_check import probe
from elanus.objects.store import ObjectExistsError, ObjectNotFoundError, ObjectStore
from elanus.testing.client import Client, rows
from elanus.testing.harness.standalone import outcome
from elanus.testing.sim import bucket_servers
from elanus.testing.sim.bucket_servers import BucketServers
from tests.testing.sim.test_bucket_servers import play_scenario

STANDARD, UNUSUAL = "<Error><Code>NoSuchKey</Code></Error>", "no such object"
BEGINNINGS = 240
"""About as many requests as the scenario makes."""


class Gateway:
    """Takes the place of obstore. From its request number `begins_at`, it answers 404 for `outage_s`."""

    exceptions = exceptions

    def __init__(self, missing_body: str, begins_at: Callable[[int, str], bool], outage_s: float) -> None:
        self.request_count = 0
        self.ends_s: float | None = None
        self._missing_body = missing_body
        self._begins_at = begins_at
        self._outage_s = outage_s

    async def _forward(self, key: str, send: Callable[[], Awaitable[Any]]) -> Any:
        now_s = asyncio.get_running_loop().time()
        self.request_count += 1
        if self.ends_s is None and self._begins_at(self.request_count, key):
            self.ends_s = now_s + self._outage_s
        body = "404 page not found"
        try:
            if self.ends_s is None or now_s >= self.ends_s:
                return await send()
        except ObjectNotFoundError:
            body = self._missing_body
        except ObjectExistsError:
            raise exceptions.AlreadyExistsError(key) from None
        raise FileNotFoundError(f"Server returned non-2xx status code: 404 Not Found: {body}")

    async def put_async(self, bucket: ObjectStore, key: str, content: Any, **_: Any) -> None:
        await self._forward("", lambda: bucket.put(key, content))

    async def delete_async(self, bucket: ObjectStore, keys: str | list[str]) -> None:
        for key in [keys] if isinstance(keys, str) else keys:
            await self._forward("", lambda key=key: bucket.delete(key))

    async def get_async(self, bucket: ObjectStore, key: str, options: dict[str, Any]) -> Any:
        data = await self._forward(key, lambda: bucket.get(key))
        start, stop = options.get("range", (0, len(data)))

        async def stream(**_: Any) -> AsyncIterator[bytes]:
            yield data[start:stop]

        meta = {"size": len(data), "e_tag": "1"}
        return SimpleNamespace(meta=meta, range=(start, min(stop, len(data))), stream=stream)

    async def list(self, bucket: ObjectStore, directory: str | None, **_: Any) -> AsyncIterator[Any]:
        keys = await self._forward("", lambda: bucket.list(f"{directory}/" if directory else ""))
        yield [{"path": key, "size": 0} for key in keys]


def play_outage(monkeypatch: pytest.MonkeyPatch, gateway: Gateway) -> str:
    """Write, snapshot, crash and take over behind the gateway, and return what was lost."""
    open_meta = bucket_servers._BucketBackend.meta
    verify, damage = Quarantine.verify, []

    async def note_damage(*arguments: Any) -> Any:
        damage.extend(damaged_files := await verify(*arguments))
        return damaged_files

    monkeypatch.setattr(Quarantine, "verify", note_damage)

    async def open_behind_gateway(backend: Any, runtime: Runtime) -> Any:
        monkeypatch.setattr(remote, "connect_library", lambda _: (gateway, backend._bucket))
        backend._bucket = await remote.open_remote(runtime, remote.Location(scheme="s3", bucket="b"))
        await probe(backend._bucket, paths.probe(runtime.random.token()))
        return await open_meta(backend, runtime)

    async def until_served(call: Callable[[], Awaitable[Any]]) -> Any:
        for _ in range(60):
            if not isinstance(result := await outcome(call()), ElanusError):
                return result
            await asyncio.sleep(2)
        raise result

    async def scenario(servers: BucketServers, client: Client) -> None:
        await client.insert(rows(range(5)))
        await client.proxy.create_snapshot(CreateSnapshotRequest(collection=client.name, name="before"))
        monkeypatch.setattr(bucket_servers._BucketBackend, "meta", open_behind_gateway)
        servers.crash(servers.hosts["server-1"])
        await until_served(lambda: client.upsert(rows(range(5, 10))))
        await until_served(client.flush)
        await until_served(lambda: client.upsert(rows([10])))
        servers.start_server(servers.hosts["server-2"])
        await asyncio.sleep(5)
        await until_served(lambda: client.upsert(rows([11])))
        await asyncio.sleep(100)
        assert gateway.ends_s is not None, gateway.request_count
        assert sorted(await client.ids()) == list(range(12))
        snapshots = await client.proxy.list_snapshots(CollectionRequest(collection=client.name))
        assert len(snapshots) == 1, "the snapshot is lost"
        assert not damage

    return play_scenario(scenario)


@pytest.mark.extended
@pytest.mark.sampled(8)
@pytest.mark.parametrize("first_request", range(1, BEGINNINGS))
def test_gateway_outage_at_any_moment_loses_and_quarantines_nothing(
    first_request: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    missing_body = STANDARD if first_request % 2 else UNUSUAL
    outage_s = (0.01, 3.0, 45.0)[first_request % 3]
    gateway = Gateway(missing_body, lambda number, _: number == first_request, outage_s)
    failure = play_outage(monkeypatch, gateway)
    assert not failure, failure


@pytest.mark.slow
@pytest.mark.parametrize("is_mutant", [False, True])
def test_outage_while_a_start_reads_a_snapshot(is_mutant: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async def believe_any_404(*_: Any) -> bool:
        return True

    def read_once(pins: Any, file: Any) -> Awaitable[bytes]:
        return file_pins.read_verified(pins._context.runtime, pins._context.objects, file)

    if is_mutant:
        monkeypatch.setattr(remote.RemoteObjectStore, "_is_missing", believe_any_404)
        monkeypatch.setattr(file_pins.FilePins, "_read_manifest", read_once)
    with pytest.raises(AssertionError, match="snapshot is lost") if is_mutant else nullcontext():
        assert not play_outage(monkeypatch, Gateway(STANDARD, lambda _, key: key.endswith(".moment"), 3.0))
