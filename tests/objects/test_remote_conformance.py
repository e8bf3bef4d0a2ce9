"""Conformance of the remote `ObjectStore` on real servers: MinIO, radosgw and moto (S3), and Azurite (Azure)."""

from __future__ import annotations

import asyncio
import itertools
import os
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.app.config.store_urls import StoreUrlError, open_objects, remote_location
from elanus.base.errors import StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.model.columns import Column
from elanus.model.reads import QueryResult
from elanus.model.segment import FileRef
from elanus.nodes.protocols.codec import encode
from elanus.nodes.protocols.spill import Spills, collect_expired
from elanus.objects import paths
from elanus.objects.conditional_put_check import UnsafeStoreError, probe
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.remote import Location, StoreRefusesError, StoreTimeouts, connect_library, open_remote
from elanus.objects.store import Content, CopyingStore, ObjectExistsError, ObjectStore, delete_all
from elanus.testing.conformance.cases import case_name
from elanus.testing.conformance.objects import (
    CASES,
    Case,
    Step,
    a_key_may_be_a_prefix_of_another,
    check_history,
    histories,
)
from elanus.testing.fakes import virtual_time
from tests.support.services import (
    BUCKET,
    Radosgw,
    Service,
    azure_environment,
    s3_environment,
    start_azurite,
    start_minio,
    start_moto,
)
from tests.support.waiting import WAIT_S_MAX

pytest.importorskip("obstore", reason="needs obstore: pip install 'elanus[cluster]'")
pytestmark = pytest.mark.slow

STARTS: dict[str, Callable[[Path], Service]] = {
    "moto": start_moto,
    "minio": start_minio,
    "radosgw": Radosgw,
    "azurite": start_azurite,
}
prefixes = (f"test/number-{number}" for number in itertools.count())


@pytest.fixture(scope="module", params=[pytest.param(name, marks=pytest.mark.extended) for name in STARTS])
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    service = STARTS[request.param](tmp_path_factory.mktemp(request.param))
    yield service
    service.kill()


@pytest.fixture
def url(server: Service, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return an empty prefix on the server, with credentials in the environment."""
    azure = request.node.callspec.params["server"] == "azurite"
    for name, value in (azure_environment if azure else s3_environment)(server.port).items():
        monkeypatch.setenv(name, value)
    return f"{'az' if azure else 's3'}://{BUCKET}/{next(prefixes)}"


@pytest.fixture
def lists_below_objects(request: pytest.FixtureRequest) -> bool:
    return str(request.node.callspec.params["server"]) != "minio"


def play(scenario: Callable[[Runtime], Awaitable[None]]) -> None:
    async def main() -> None:
        failures: list[object] = []
        runtime = real_runtime(lambda *failure: failures.append(failure))
        try:
            await asyncio.wait_for(scenario(runtime), WAIT_S_MAX)
        finally:
            await runtime.stop_tasks()
            runtime.close()
        assert not failures, failures

    asyncio.run(main())


async def opened(runtime: Runtime, url: str, retry_timeout: StoreTimeouts | None = None) -> ObjectStore:
    """Open the store without the conditional put check of `open_objects`, which is tested separately."""
    return await open_remote(runtime, await remote_location(runtime, url, os.environ), retry_timeout)


@pytest.mark.extended
def test_the_store_copies_an_object_itself_or_declines(url: str) -> None:
    async def scenario(runtime: Runtime) -> None:
        store = await opened(runtime, url)
        assert isinstance(store, CopyingStore)
        await store.put("a/b", b"abc")
        assert not await store.try_copy(FileRef("a/missing", 3, 0), "a/d")
        assert await store.try_copy(FileRef("a/b", 3, 0), "a/c") == url.startswith("s3")
        await store.delete("a/b")
        assert [await store.get(key) for key in await store.list("a/")] == [b"abc"] * url.startswith("s3")

    play(scenario)


def test_many_objects_are_deleted_in_one_request_on_s3(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(runtime: Runtime) -> None:
        store = await opened(runtime, url)
        for name in "abc":
            await store.put(f"log/{name}", b"x")
        if url.startswith("s3"):
            monkeypatch.setattr(store, "delete", None)
        await delete_all(store, ["log/a", "log/absent", "log/c"])
        assert await store.list("log/") == ["log/b"]

    play(scenario)


@pytest.mark.parametrize("case", CASES, ids=case_name)
def test_case(url: str, case: Case, lists_below_objects: bool) -> None:
    if case is a_key_may_be_a_prefix_of_another and not lists_below_objects:
        pytest.skip("MinIO lists nothing below an object")

    async def scenario(runtime: Runtime) -> None:
        await case(await opened(runtime, url))

    play(scenario)


def test_histories(url: str, lists_below_objects: bool) -> None:
    @settings(max_examples=8)
    @given(history=histories(nested=lists_below_objects), number=st.integers())
    def check(history: list[Step], number: int) -> None:
        async def scenario(runtime: Runtime) -> None:
            await check_history(await opened(runtime, f"{url}/{next(prefixes)}"), history)

        play(scenario)

    check()


def test_paused_server_loses_no_put(url: str, server: Service) -> None:
    """The server is paused with requests in flight; each is stored once and acknowledged.

    They are few enough for moto to answer all of them, and the abandoned attempts, within one attempt on a slow core.
    """

    async def scenario(runtime: Runtime) -> None:
        store = await opened(runtime, url, StoreTimeouts(attempt_s=2))
        calls = [asyncio.ensure_future(store.put(f"a/{number}", bytes([number]) * 100)) for number in range(6)]
        await asyncio.sleep(0.002)
        server.pause()
        late = [asyncio.ensure_future(store.put(f"b/{number}", bytes([number]) * 100)) for number in range(2)]
        await asyncio.sleep(2.5)
        server.resume()
        await asyncio.gather(*calls, *late)
        assert len(await store.list("")) == len(calls) + len(late)
        with pytest.raises(ObjectExistsError):
            await store.put("a/1", b"other")

    play(scenario)


def test_missing_bucket_is_reported_immediately(url: str) -> None:
    async def scenario(runtime: Runtime) -> None:
        with pytest.raises(StorageError):
            await open_objects(runtime, url.replace(BUCKET, "no-such-bucket"), os.environ)

    play(scenario)


# --- without a server -----------------------------------------------------------------------------------------------
def test_unreachable_endpoint_raises_storage_error() -> None:
    async def scenario(runtime: Runtime) -> None:
        options: dict[str, object] = {"endpoint": "http://127.0.0.1:1", "region": "us-east-1"}
        options |= {"access_key_id": "a", "secret_access_key": "b", "client": {"allow_http": True}}
        location = Location(scheme="s3", bucket="b", options=options)
        store = await open_remote(runtime, location, StoreTimeouts(attempt_s=0.5, calls_s=1))
        calls = (store.get("a"), store.put("a", b""), store.list(""), store.stat("a"), store.delete("a"))
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert all(isinstance(outcome, StorageError) for outcome in outcomes), outcomes

    play(scenario)


@pytest.mark.parametrize("wrong", ["", "nonsense", "s3://", "ftp://a/b", "file://host/x", "file://"])
def test_invalid_store_url_is_rejected(wrong: str) -> None:
    async def scenario(runtime: Runtime) -> None:
        with pytest.raises(StoreUrlError):
            await open_objects(runtime, wrong, {})

    play(scenario)


class Overwriting(MemoryObjectStore):
    """A store that ignores the condition of a conditional write."""

    async def put(self, key: str, data: Content) -> None:
        await self.delete(key)
        await super().put(key, data)


class LookingFirst(MemoryObjectStore):
    """A gateway that checks for the key and then writes, non-atomically."""

    async def put(self, key: str, data: Content) -> None:
        if await self.stat(key) is not None:
            raise ObjectExistsError(key)
        await asyncio.sleep(0)
        await self.delete(key)
        await super().put(key, data)


@pytest.mark.parametrize("kind", [Overwriting, LookingFirst])
def test_store_without_atomic_conditional_put_is_rejected(kind: type[ObjectStore]) -> None:
    async def scenario(runtime: Runtime) -> None:
        with pytest.raises(UnsafeStoreError):
            await probe(kind(), "probe/x")

    virtual_time.run(scenario)


def test_spilled_results_round_trip_and_expire(url: str) -> None:
    async def scenario(runtime: Runtime) -> None:
        store = await open_objects(runtime, url, os.environ)
        spills = Spills(runtime, store, reply_bytes_max=1024, ttl_s=0.5)
        found = QueryResult(row_count=100_000, keys=Column(np.arange(100_000)), read_timestamp=7)
        received = await spills.received(await spills.sent(found))
        assert encode(received) == encode(found)
        lost = await spills.sent(found)
        assert lost.spilled is not None
        await runtime.clock.sleep(0.6)
        await collect_expired(runtime, store)
        assert await store.list(paths.SPILL_PREFIX) == []

    play(scenario)


def test_missing_ca_certificates_are_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    with pytest.raises(StoreRefusesError, match="install the package ca-certificates"):
        connect_library(Location(scheme="s3", bucket="bucket", options={"endpoint": "http://127.0.0.1:1"}))
