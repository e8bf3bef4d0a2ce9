"""`MetaStore` conformance on a real etcd, also while etcd is stopped, paused, restarted or compacted."""

from __future__ import annotations

import asyncio
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings

from elanus.base.errors import ElanusError, OutcomeUnknownError, UnavailableError
from elanus.meta.etcd import EtcdMetaStore
from elanus.meta.etcd_client import Options
from elanus.meta.store import CompactedError, Delete, Put, absent
from elanus.testing.conformance.cases import case_name, raises
from elanus.testing.conformance.meta import CASES, Case, Step, check_history, histories, keys, put, take
from tests.meta.etcd_worlds import Harness, etcdctl, fresh, play
from tests.support.certificates import Authority
from tests.support.services import Service, start_etcd

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("case", CASES, ids=case_name)
def test_case(etcd: Service, case: Case) -> None:
    play(fresh(etcd), case)


@settings(max_examples=20)
@given(history=histories())
def test_history(etcd: Service, history: list[Step]) -> None:
    async def scenario(harness: Harness) -> None:
        await check_history(harness.store, history)

    play(fresh(etcd), scenario)


def test_prefixes_are_isolated(etcd: Service) -> None:
    async def write(harness: Harness) -> None:
        await put(harness.store, "a", b"1")

    async def look(harness: Harness) -> None:
        assert await keys(harness.store) == []

    play(fresh(etcd), write)
    play(fresh(etcd), look)


def test_large_ranges_come_in_pages(etcd: Service) -> None:
    async def scenario(harness: Harness) -> None:
        names = [f"{number:04}" for number in range(700)]
        for start in range(0, 700, 100):
            await harness.store.transact((), [Put(name, b"x" * 100) for name in names[start : start + 100]])
        assert await keys(harness.store) == names

    play(fresh(etcd), scenario)


def test_opening_fails_while_etcd_is_unreachable(tmp_path: Path) -> None:
    options = Options(endpoints=("127.0.0.1:1",), prefix="none")
    with pytest.raises(UnavailableError):
        play(options, lambda harness: asyncio.sleep(0))


# --- outages ---
async def count_up(store: EtcdMetaStore, told: list[tuple[str, str]], stop: asyncio.Event) -> None:
    """Create numbered keys, each once, and record each reported outcome."""
    number = 0
    while not stop.is_set():
        key = f"n/{number:05}"
        number += 1
        try:
            result = await store.transact((absent(key),), (Put(key, b"x"),))
            told.append((key, "yes" if result.succeeded else "no"))
        except OutcomeUnknownError:
            told.append((key, "unknown"))
        except ElanusError:
            told.append((key, "refused"))


async def follow(store: EtcdMetaStore, seen: list[str], after: int) -> None:
    async for batch in store.watch("n/", after):
        seen.extend(event.key for event in batch.events)
        if "n/z" in seen:
            break


@pytest.mark.parametrize("trouble", ["killed", "paused"])
def test_outcomes_are_accurate_and_watches_complete_across_outage(own_etcd: Service, trouble: str) -> None:
    async def scenario(harness: Harness) -> None:
        store, seen, message = harness.store, list[str](), list[tuple[str, str]]()
        stop = asyncio.Event()
        after = (await store.snapshot("")).revision
        watching = asyncio.ensure_future(follow(store, seen, after))
        writers = [asyncio.ensure_future(count_up(store, message, stop))]
        await asyncio.sleep(0.4)
        own_etcd.kill() if trouble == "killed" else own_etcd.pause()
        await asyncio.sleep(3)
        await asyncio.to_thread(own_etcd.start_again if trouble == "killed" else own_etcd.resume)
        await asyncio.sleep(2)
        stop.set()
        await asyncio.gather(*writers)
        stored = set(await keys(store, "n/"))
        for key, response in message:
            if response != "unknown":
                assert (key in stored) == (response == "yes"), (key, response)
        assert sum(response == "yes" for _, response in message) > 100
        assert sum(response == "yes" for _, response in message[-20:]) == 20, "it writes again"
        await put(store, "n/z")
        await watching
        assert seen == [*sorted(stored), "n/z"]

    play(Options(endpoints=(f"127.0.0.1:{own_etcd.port}",), prefix="p"), scenario)


def test_a_lost_reply_is_read_back(own_etcd: Service) -> None:
    """etcd is paused with the request in its socket, executes it once later, and the caller learns the outcome."""

    async def scenario(harness: Harness) -> None:
        store = harness.store
        await put(store, "warm")
        own_etcd.pause()
        call = asyncio.ensure_future(store.transact((absent("once"),), (Put("once", b"1"),)))
        await asyncio.sleep(3)
        own_etcd.resume()
        result = await call
        item = await store.get("once")
        assert result.succeeded and item is not None
        assert item.create_revision == item.mod_revision == result.revision

    play(Options(endpoints=(f"127.0.0.1:{own_etcd.port}",), prefix="p"), scenario)


def test_a_cancelled_caller_leaves_a_receipt_that_the_next_one_corrects(etcd: Service) -> None:
    async def scenario(harness: Harness) -> None:
        store = harness.store
        for number in range(40):
            call = asyncio.ensure_future(store.transact((), (Put(f"c/{number:02}", b""),)))
            for _ in range(number % 7):
                await asyncio.sleep(0.0002)
            call.cancel()
            await asyncio.gather(call, return_exceptions=True)
            assert (await store.transact((absent("never"),), (Put("next", b"%d" % number),))).succeeded
        assert not (await store.transact((absent("next"),), (Put("next", b""),))).succeeded

    play(fresh(etcd), scenario)


def test_watch_survives_compaction_or_reports_the_gap(etcd: Service) -> None:
    async def scenario(harness: Harness) -> None:
        store = harness.store
        start = await put(store, "w/0")
        changes = store.watch("w/", start)
        for number in range(1, 4):
            revision = await put(store, f"w/{number}")
        assert [batch.events[0].key for batch in await take(changes, 3)] == ["w/1", "w/2", "w/3"]
        await asyncio.to_thread(etcdctl, etcd, "compact", str(revision))
        await put(store, "w/4")
        assert (await anext(changes)).events[0].key == "w/4"
        await raises(CompactedError, take(aiter(store.watch("w/", start)), 1))
        taken = await store.snapshot("w/")
        last = await put(store, "w/5")
        assert (await anext(aiter(store.watch("w/", taken.revision)))).revision == last

    play(fresh(etcd), scenario)


def test_a_lease_lives_through_a_short_outage(own_etcd: Service) -> None:
    async def scenario(harness: Harness) -> None:
        store = harness.store
        lease = await store.grant(6)
        await put(store, "l", b"", lease)
        own_etcd.pause()
        await asyncio.sleep(2)
        own_etcd.resume()
        await store.keep_alive(lease)
        assert await keys(store, "l") == ["l"]

    play(Options(endpoints=(f"127.0.0.1:{own_etcd.port}",), prefix="p"), scenario)


def test_two_endpoints_one_dead(etcd: Service) -> None:
    async def scenario(harness: Harness) -> None:
        await put(harness.store, "a")
        await harness.store.transact((), (Delete("a"),))

    both = ("127.0.0.1:1", f"127.0.0.1:{etcd.port}")
    play(msgspec.structs.replace(fresh(etcd), endpoints=both), scenario)


def test_tls(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    server = authority.issue("server")
    flags = ("--cert-file", str(server.certificate), "--key-file", str(server.key))
    service = start_etcd(tmp_path, *flags, scheme="https")
    try:

        async def scenario(harness: Harness) -> None:
            await put(harness.store, "a", b"1")

        options = Options(
            endpoints=(f"127.0.0.1:{service.port}",),
            prefix="p",
            tls=True,
            authority=authority.certificate.read_bytes(),
        )
        play(options, scenario)
    finally:
        service.kill()
