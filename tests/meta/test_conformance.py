"""Conformance of the in-process `MetaStore` implementations."""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings

from elanus.base.runtime.interfaces import Runtime
from elanus.meta import local
from elanus.meta.local import LocalMetaStore
from elanus.meta.state import State
from elanus.meta.store import Put, WatchBatch
from elanus.testing.conformance.cases import case_name
from elanus.testing.conformance.meta import CASES, Case, Step, check_history, histories, keys, put
from elanus.testing.fakes.virtual_time import run
from tests.meta.meta_worlds import Harness, play

KINDS = ("memory", "sqlite", "bucket")


@pytest.mark.parametrize("case", CASES, ids=case_name)
@pytest.mark.parametrize("kind", KINDS)
def test_case(kind: str, case: Case, tmp_path: Path) -> None:
    play(kind, tmp_path, case)


@settings(max_examples=60, deadline=None)
@given(history=histories())
def test_memory_history(history: list[Step]) -> None:
    async def scenario(harness: Harness) -> None:
        await check_history(harness.store, history)

    play("memory", Path(), scenario)


@pytest.mark.slow
@settings(max_examples=20, deadline=None)
@given(first=histories(), second=histories())
def test_sqlite_history_survives_reopening(first: list[Step], second: list[Step]) -> None:
    with tempfile.TemporaryDirectory() as directory:

        async def begin(harness: Harness) -> None:
            reference = await check_history(harness.store, first)
            retained.extend(sorted(reference.items.values(), key=lambda item: item.key))
            revisions.append(reference.revision if reference.log else 0)

        async def go_on(harness: Harness) -> None:
            taken = await harness.store.snapshot("")
            assert list(taken.items) == retained
            assert taken.revision > revisions[0]
            await check_history(harness.store, second)

        retained: list[object] = []
        revisions: list[int] = []
        play("sqlite", Path(directory), begin)
        play("sqlite", Path(directory), go_on)


def test_leases_outlast_a_sleep_of_the_machine() -> None:
    async def scenario(harness: Harness) -> None:
        store = harness.store
        lease = await store.grant(10)
        revision = await put(store, "l", b"", lease)
        for _ in range(3):
            await asyncio.sleep(0)
            harness.clock.suspend(3600)
            await harness.clock.advance(3)
            await store.keep_alive(lease)
            await put(store, "l", b"", lease)
        assert await keys(store) == ["l"]
        await harness.clock.advance(11)
        batch = await anext(aiter(store.watch("", revision + 3)))
        assert batch.events[0].item is None

    play("memory", Path(), scenario)


class SlowJournal:
    """A journal with a fixed delay per change."""

    pause_s = 0.0

    async def write(self, change: WatchBatch) -> None:
        await asyncio.sleep(self.pause_s)

    async def close(self) -> None:
        pass


def test_lease_expires_even_when_transaction_queue_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(runtime: Runtime) -> None:
        journal = SlowJournal()
        store = LocalMetaStore(runtime, State(), journal)
        await put(store, "l", b"", await store.grant(1))
        journal.pause_s = 1.0
        await asyncio.gather(*(store.transact((), (Put("a", b""),)) for _ in range(3)))
        await asyncio.sleep(5)
        assert await keys(store) == ["a"]
        await store.close()

    monkeypatch.setattr(local, "TRANSACTIONS_WAITING_MAX", 3)
    run(scenario)
