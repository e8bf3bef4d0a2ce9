"""The WAL on an object store over a faulty network, with overlapping owners, followers and truncation."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from elanus.base.errors import CorruptedError, FencedError, OutcomeUnknownError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import ORIGIN, Position
from elanus.objects import paths
from elanus.objects.memory import MemoryObjectStore
from elanus.testing.conformance.cases import raises
from elanus.testing.conformance.wal import PCHANNEL, confirmed, entries, everything
from elanus.testing.fakes.faulty_store import FaultyObjectStore
from elanus.testing.fakes.virtual_time import run
from elanus.wal.append.pipelined import SLOT_STRIDE, SLOTS_IN_FLIGHT_MAX
from elanus.wal.log import LogWriter, TruncatedError
from elanus.wal.object_store.format import Key
from elanus.wal.object_store.log import ObjectLog, deletable
from tests.wal.log_world import Connect, play, violates_guarantee


def faulty(trouble: float) -> Connect:
    """Connect processes to one store over links of different speeds."""
    shared = MemoryObjectStore()

    def connect(runtime: Runtime) -> ObjectLog:
        delay_s = (0.003, 0.02, 0.6)[runtime.random.below(3)]
        return ObjectLog(runtime, FaultyObjectStore(runtime, shared, trouble, delay_s), merges_slots=False)

    return connect


@pytest.mark.extended
@pytest.mark.parametrize("trouble", [0.0, 0.2, 0.5])
def test_nothing_acknowledged_is_lost_between_overlapping_owners(trouble: float) -> None:
    acked = terms = 0
    for seed in range(25):
        world = play(seed, faulty(trouble))
        acked += len(world.acked)
        terms += len({position.term for position in world.acked})
    assert acked > 200 and terms > 15, "the worlds did some work"


@pytest.mark.slow
def test_an_open_without_confirmation_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    opens = ObjectLog.open

    async def unconfirmed(
        self: ObjectLog, pchannel: str, term: int, replay_from: Position, confirm: Callable[[], Awaitable[None]]
    ) -> object:
        return await opens(self, pchannel, term, replay_from, confirmed)

    monkeypatch.setattr(ObjectLog, "open", unconfirmed)
    assert violates_guarantee(lambda: faulty(0.3), seeds=range(100, 300))  # about one seed in forty detects it


@pytest.mark.slow
def test_store_that_overwrites_slots_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    async def put(self: MemoryObjectStore, key: str, data: bytes) -> None:
        self._objects[key] = bytes(data)

    monkeypatch.setattr(MemoryObjectStore, "put", put)
    assert violates_guarantee(lambda: faulty(0.3))


# --- fixed scenarios ---
def scenario(story: Callable[[Runtime, MemoryObjectStore], Awaitable[None]]) -> None:
    async def main(runtime: Runtime) -> None:
        await story(runtime, MemoryObjectStore())

    run(main)


def test_slot_stored_after_fence_is_neither_acknowledged_nor_read() -> None:
    async def story(runtime: Runtime, store: MemoryObjectStore) -> None:
        old = await ObjectLog(runtime, store, merges_slots=False).open(PCHANNEL, 1, ORIGIN, confirmed)
        await old.append([b"a"])
        new = ObjectLog(runtime, store, merges_slots=False)
        await new.open(PCHANNEL, 2, ORIGIN, confirmed)
        late = [asyncio.ensure_future(old.append([bytes([number])])) for number in range(5)]
        for response in await asyncio.gather(*late, return_exceptions=True):
            assert isinstance(response, FencedError)
        assert await store.stat(paths.log_slot(PCHANNEL, 1, 2)) is not None, "the second slot was stored"
        assert await everything(new) == entries(1, [[b"a"]])

    scenario(story)


def test_busy_owner_is_eventually_fenced() -> None:
    """Each fencing attempt loses against a put that is already in flight."""

    class Racing(MemoryObjectStore):
        """The owner's next slot always arrives just before the opener's fence."""

        writer: LogWriter | None = None
        lost = 0

        async def put(self, key: str, data: object) -> None:
            slot = paths.parse_log_slot(key)
            if self.writer is not None and slot is not None and slot[0] == 1 and isinstance(data, bytes):
                writer, ahead = self.writer, slot[1] == self.writer.end.sequence + 1
                if ahead:
                    self.lost += 1
                    try:
                        await writer.append([b"busy"])
                    except FencedError:
                        self.writer = None
            await super().put(key, data)  # type: ignore[arg-type]

    async def main(runtime: Runtime) -> None:
        store = Racing()
        old = await ObjectLog(runtime, store, merges_slots=False).open(PCHANNEL, 1, ORIGIN, confirmed)
        await old.append([b"first"])
        store.writer = old
        log = ObjectLog(runtime, store, merges_slots=False)
        writer = await log.open(PCHANNEL, 2, ORIGIN, confirmed)
        assert 3 < store.lost <= (SLOTS_IN_FLIGHT_MAX + 3) * SLOT_STRIDE
        assert len(await everything(log)) == 1 + store.lost - (store.writer is None)
        await writer.append([b"new"])

    run(main)


def test_append_survives_outage_until_its_retry_deadline() -> None:
    async def main(runtime: Runtime) -> None:
        store = FaultyObjectStore(runtime, MemoryObjectStore(), 0.0)

        class Refusing(FaultyObjectStore):
            async def put(self, key: str, data: object) -> None:
                raise StorageError("no")

        log = ObjectLog(runtime, store, merges_slots=False)
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        store.stopped = True
        flying = [asyncio.ensure_future(writer.append([bytes([number])])) for number in range(10)]
        await runtime.clock.sleep(30)
        assert not any(one.done() for one in flying)
        store.stopped = False
        await asyncio.gather(*flying)
        store.put = Refusing(runtime, MemoryObjectStore(), 0).put  # type: ignore[method-assign]
        flying = [asyncio.ensure_future(writer.append([b"late"])) for _ in range(10)]
        responses = await asyncio.gather(*flying, return_exceptions=True)
        kinds = [type(response) for response in responses]
        unknown = kinds.count(OutcomeUnknownError)
        assert unknown == 2 and kinds.count(StorageError) == 8, kinds
        await raises(StorageError, writer.append([b"after"]))

    run(main)


def test_damaged_or_missing_slot_is_named() -> None:
    async def story(runtime: Runtime, store: MemoryObjectStore) -> None:
        log = ObjectLog(runtime, store, merges_slots=False)
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        for number in range(6):
            await writer.append([bytes([number]) * 100])
        name = paths.log_slot(PCHANNEL, 1, 3)
        whole = await store.get(name)
        for position in (3, 10, 40, 70, len(whole) - 1):
            damaged = bytearray(whole)
            damaged[position] ^= 1
            await store.delete(name)
            await store.put(name, bytes(damaged))
            with pytest.raises(CorruptedError, match=name):
                await everything(log)
        await store.delete(name)
        with pytest.raises(CorruptedError, match=name):
            await everything(log)

    scenario(story)


def test_slots_are_read_concurrently() -> None:
    async def main(runtime: Runtime) -> None:
        shared = MemoryObjectStore()
        writer = await ObjectLog(runtime, shared, merges_slots=False).open(PCHANNEL, 1, ORIGIN, confirmed)
        for number in range(2000):
            await writer.append([b"%d" % number])
        log = ObjectLog(runtime, FaultyObjectStore(runtime, shared, 0.0, delay_s=0.02), merges_slots=False)
        start_s = runtime.clock.monotonic_s()
        await log.open(PCHANNEL, 2, ORIGIN, confirmed)
        assert len(await everything(log)) == 2000
        took_s = runtime.clock.monotonic_s() - start_s
        assert took_s < 2000 * 0.01 / 16, f"{took_s:.1f} s; one after another takes {2000 * 0.01:.0f} s"

    run(main)


def test_only_fences_and_the_last_slot_with_records_are_kept() -> None:
    below = [Key(0, 0), Key(1, 0), Key(1, 1), Key(1, 2), Key(1, 3), Key(2, 0)]
    fences = {Key(0, 0), Key(1, 2), Key(2, 0)}
    assert deletable(below, fences) == [Key(1, 0), Key(1, 3)], "(1, 3) is stored behind the fence"
    assert deletable([*below, Key(3, 0), Key(3, 5)], fences) == [Key(1, 0), Key(1, 1), Key(1, 3), Key(3, 0)]
    assert deletable([Key(0, 0)], {Key(0, 0)}) == []


# --- followers ------------------------------------------------------------------------------------------------------
def test_follower_can_be_cancelled_during_read_ahead() -> None:
    async def main(runtime: Runtime) -> None:
        shared = MemoryObjectStore()
        writer = await ObjectLog(runtime, shared, merges_slots=False).open(PCHANNEL, 1, ORIGIN, confirmed)
        for number in range(300):
            await writer.append([b"%d" % number])

        async def follow() -> None:
            follower = ObjectLog(
                runtime, FaultyObjectStore(runtime, shared, 0.0, delay_s=1.0), merges_slots=False
            ).follow(PCHANNEL, ORIGIN)
            try:
                while True:
                    await follower.next()
            finally:
                await follower.close()

        for turn in range(20):
            following = asyncio.ensure_future(follow())
            await runtime.clock.sleep(0.7 * turn)
            following.cancel()
            await runtime.clock.sleep(60)

    run(main)


def test_follower_overtaken_by_truncation_gets_an_error() -> None:
    async def story(runtime: Runtime, store: MemoryObjectStore) -> None:
        log = ObjectLog(runtime, store, merges_slots=False)
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        for _ in range(10):
            await writer.append([b"x"])
        follower = ObjectLog(runtime, store, merges_slots=False).follow(PCHANNEL, ORIGIN)
        await follower.next()
        await log.truncate(PCHANNEL, Position(1, 8, 0))
        await raises(TruncatedError, follower.next())
        await raises(TruncatedError, follower.at_end())
        fresh = ObjectLog(runtime, store, merges_slots=False).follow(PCHANNEL, Position(1, 8, 0))
        assert (await fresh.next())[0][0] == Position(1, 9, 0)

    scenario(story)
