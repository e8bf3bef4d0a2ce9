"""Remote objects over links that are slow, shared, cut or dead."""

from __future__ import annotations

import asyncio
import random
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

from elanus.base.errors import StorageError
from elanus.base.limits import KIB, MIB
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.model.channel import ORIGIN
from elanus.objects import multipart, paths, remote
from elanus.objects.remote import RemoteObjectStore, StoreTimeouts, open_remote
from elanus.objects.store import ObjectExistsError
from elanus.testing.conformance.cases import case_name
from elanus.testing.conformance.objects import CASES, Case
from elanus.wal.object_store.log import ObjectLog
from tests.objects.slow_s3 import Cut, SlowS3, slow_s3
from tests.support.waiting import WAIT_S_MAX

pytest.importorskip("obstore", reason="needs obstore: pip install 'elanus[cluster]'")
pytestmark = pytest.mark.slow

TIMEOUTS = StoreTimeouts(attempt_s=0.5, calls_s=1.0)


@pytest.fixture
def server() -> Iterator[SlowS3]:
    with slow_s3() as server:
        yield server


def play(
    server: SlowS3,
    scenario: Callable[[Runtime, RemoteObjectStore], Awaitable[None]],
    timeouts: StoreTimeouts = TIMEOUTS,
) -> None:
    async def main() -> None:
        failures: list[object] = []
        runtime = real_runtime(lambda *failure: failures.append(failure))
        try:
            store = await open_remote(runtime, server.location, timeouts)
            await asyncio.wait_for(scenario(runtime, store), 60)
        finally:
            await runtime.stop_tasks()
            runtime.close()
        assert not failures, failures

    asyncio.run(main())


def content(size: int) -> bytes:
    return random.Random(size).randbytes(size)


def test_slow_link_is_distinguished_from_dead_one(server: SlowS3) -> None:
    """A transfer may exceed the idle timeout as long as it makes progress."""
    data = content(3 * MIB)

    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        await store.put("a", data)
        server.limit(bytes_per_s=2 * MIB)
        assert await store.get("a") == data
        server.limit(silent=True)
        with pytest.raises(StorageError, match="no answer"):
            await store.get("a")

    play(server, scenario)


def test_reads_that_share_a_link_do_not_starve_one_another(server: SlowS3) -> None:
    """Each read outlasts both timeouts, but gets a chunk every 0.125 s, which is a quarter of the idle timeout."""
    datas = [content(768 * KIB + number) for number in range(32)]

    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        await asyncio.gather(*(store.put(f"a/{number}", data) for number, data in enumerate(datas)))
        server.limit(bytes_per_s=16 * MIB)
        assert await asyncio.gather(*(store.get(f"a/{number}") for number in range(32))) == datas

    play(server, scenario)


def test_puts_sharing_a_link_do_not_time_out(server: SlowS3) -> None:
    """An abandoned put would still use bandwidth, and would be sent again."""
    datas = [content(256 * KIB + number) for number in range(12)]

    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        server.limit(bytes_per_s=2 * MIB)
        await asyncio.gather(*(store.put(f"a/{number}", data) for number, data in enumerate(datas)))
        assert len(server.requests) == len(datas)

    play(server, scenario)


def test_upload_rate_estimate_adapts() -> None:
    pace = remote._MinimumThroughput(MIB)
    begun = pace.bytes_per_s
    for _ in range(8):  # all in flight when the link stalled
        pace.missed(began_s=1, now_s=10)
    assert pace.bytes_per_s == begun / 2
    for now_s in range(20, 100, 10):
        pace.missed(began_s=now_s - 5, now_s=now_s)
    assert pace.bytes_per_s == MIB / remote.PACE_SPREAD
    pace.arrived(MIB, took_s=4)
    assert pace.bytes_per_s == MIB / remote.PACE_SPREAD
    pace.arrived(MIB, took_s=0.01)
    assert pace.bytes_per_s == MIB


@pytest.mark.parametrize(("start", "length"), [(0, None), (100_000, 2 * MIB), (3 * MIB - 5, 100)])
def test_interrupted_read_resumes_at_its_offset(server: SlowS3, start: int, length: int | None) -> None:
    data = content(3 * MIB)

    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        await store.put("a", data)
        server.limit(cut_bytes=512 * KIB)
        found = await (store.get("a") if length is None else store.get_range("a", start, length))
        requested = data[start:] if length is None else data[start : start + length]
        assert found == requested
        assert server.sent_bytes < 1.5 * len(requested) + KIB

    play(server, scenario)


def test_an_object_that_is_replaced_while_it_is_read_is_never_mixed(server: SlowS3) -> None:
    old, new = content(MIB), content(MIB + 1)

    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        await store.put("a", old)
        server.limit(cut_bytes=512 * KIB)
        server.on_cut = lambda: server.objects.update({"p/a": new})
        with pytest.raises(StorageError, match="replaced"):
            await store.get("a")
        assert await store.get("a") == new

    play(server, scenario)


@pytest.fixture
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the multipart thresholds."""
    monkeypatch.setattr(remote, "PARTS_FROM_BYTES", MIB)
    monkeypatch.setattr(multipart, "PART_BYTES", 256 * KIB)


@pytest.mark.extended
@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("case", CASES, ids=case_name)
def test_case_over_a_link_that_is_cut(server: SlowS3, case: Case) -> None:
    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        server.limit(cut_bytes=MIB)
        await case(store)

    play(server, scenario)


@pytest.mark.extended
@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("cuts", [1, 4, 1 << 30])
def test_interrupted_large_put_falls_back_to_multipart(server: SlowS3, cuts: int) -> None:
    """A single request never completes, and only interrupted parts are resent. The put stays conditional."""
    data, other = content(3 * MIB), content(3 * MIB + 1)

    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        cut_bytes = 512 * KIB if cuts > 4 else 128 * KIB
        server.limit(cut_bytes=cut_bytes, cuts=cuts)
        await store.put("a/large", [data[:MIB], data[MIB:]])
        assert server.objects == {"p/a/large": data}
        server.limit(cut_bytes=cut_bytes, cuts=cuts)
        with pytest.raises(ObjectExistsError):
            await store.put("a/large", other)
        await store.put("a/large", data)
        assert server.objects["p/a/large"] == data
        await asyncio.gather(*(store.put(f"a/{number}", data) for number in range(3)))
        assert [server.objects[f"p/a/{number}"] for number in range(3)] == [data] * 3

    play(server, scenario)


@pytest.mark.usefixtures("small_parts")
def test_multipart_is_not_used_if_store_overwrites(server: SlowS3) -> None:
    data = content(MIB)

    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        server.overwrites = True
        server.limit(cut_bytes=512 * KIB, cuts=3)
        await store.put("a", data)
        assert server.objects == {"p/a": data}
        assert not any("partNumber=2" in request for request in server.requests)

    play(server, scenario)


@pytest.mark.usefixtures("small_parts")
def test_wal_slots_never_use_multipart(server: SlowS3) -> None:
    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        server.limit(cut_bytes=512 * KIB, cuts=3)
        await store.put(paths.log_slot("p", 1, 1), content(MIB))
        assert not any("uploads" in request for request in server.requests)

    play(server, scenario)


@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("step", ["uploads", "partNumber=2", "complete"])
def test_a_stream_is_retried(server: SlowS3, step: str) -> None:
    data, refused = content(MIB), []

    def refuse_once(request: Any) -> tuple[int, str] | None:
        is_completion = request.command == "POST" and "uploadId" in request.path
        if refused or not (step in request.path or (is_completion and step == "complete")):
            return None
        refused.append(request.path)
        if not is_completion:
            return 400, "RequestTimeout"
        server.objects["p/a"] = data  # As after a lost reply, when obstore repeats the request.
        return 404, "NoSuchUpload"

    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        server.refusal = refuse_once
        await store.put_stream("a", len(data), partial(multipart.slice_into_parts, data))
        assert refused and server.objects == {"p/a": data}

    play(server, scenario)


@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("is_streamed", [False, True])
def test_a_cancelled_upload_is_aborted(server: SlowS3, is_streamed: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remote, "CONCURRENT_PARTS_FROM_BYTES", MIB)
    key, data, has_begun, is_cancelled = "collection/1/v/a", content(16 * MIB), threading.Event(), threading.Event()
    monkeypatch.setattr(paths, "is_collection_file", lambda _: True)

    def hold_parts(request: Any) -> None:
        if "partNumber" in request.path:
            has_begun.set()
            is_cancelled.wait(WAIT_S_MAX)

    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        server.refusal = hold_parts
        read_chunks = partial(multipart.slice_into_parts, data)
        upload = asyncio.create_task(
            store.put_stream(key, len(data), read_chunks) if is_streamed else store.put(key, data)
        )
        assert await asyncio.to_thread(has_begun.wait, WAIT_S_MAX)
        upload.cancel()
        for _ in range(10):
            await asyncio.sleep(0)
        is_cancelled.set()
        with pytest.raises(asyncio.CancelledError):
            await upload
        assert not server.uploads and not server.objects

    play(server, scenario, StoreTimeouts())


def test_a_log_opens_over_a_slow_link(server: SlowS3) -> None:
    """The new owner reads many slots ahead concurrently, which takes longer than one request's idle timeout."""

    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        async def confirm() -> None:
            return None

        old = await ObjectLog(runtime, store, merges_slots=False).open("p", 1, ORIGIN, confirm)
        records = [content(MIB + number) for number in range(12)]
        for record in records:
            await old.append([record])
        server.limit(bytes_per_s=8 * MIB)
        log = ObjectLog(runtime, store, merges_slots=False)
        await log.open("p", 2, ORIGIN, confirm)
        assert [bytes(record) async for _, record in log.read("p", ORIGIN)] == records

    play(server, scenario)


@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize("cuts", [0, 3])
def test_large_file_of_a_collection_is_uploaded_in_parts_and_never_overwritten(
    server: SlowS3, cuts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote, "CONCURRENT_PARTS_FROM_BYTES", MIB)
    data, key = content(2 * MIB + 5), paths.vector(paths.segment_directory(1, "shard", 2, "token"), 100)

    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        if cuts:
            server.limit(cut_bytes=128 * KIB, cuts=cuts)
        await store.put(key, [data[:7], b"", data[7:]])
        assert any("partNumber=9" in request for request in server.requests)
        assert not any(paths.SPILL_PREFIX in request for request in server.requests)
        await store.put(key, data)
        with pytest.raises(ObjectExistsError):
            await store.put(key, data[::-1])
        assert server.objects == {f"p/{key}": data}

    play(server, scenario)


def test_dead_idle_connections_cost_one_timeout_together(server: SlowS3) -> None:
    connections: set[object] = set()
    are_forgotten, has_ended = threading.Event(), threading.Event()
    swallowed_paths, outcomes = [], []
    all_open = threading.Barrier(8)

    def intercept(request: Any) -> None:
        if not are_forgotten.is_set():
            connections.add(request.client_address)
            with suppress(threading.BrokenBarrierError):  # A repeated request has no companions.
                all_open.wait(0.3)
        elif request.client_address in connections:
            swallowed_paths.append(request.path)
            has_ended.wait()
            raise Cut

    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        server.refusal = intercept
        await asyncio.gather(*(store.put(f"key{number}", b"data") for number in range(8)))
        are_forgotten.set()
        store.watch_requests(lambda is_write, has_failed: outcomes.append(has_failed))
        assert await store.get("key0") == b"data"

    try:
        play(server, scenario)
    finally:
        has_ended.set()
    assert len(connections) > 1 >= len(swallowed_paths)
    assert outcomes[-1] is False and sum(outcomes) >= len(swallowed_paths)
