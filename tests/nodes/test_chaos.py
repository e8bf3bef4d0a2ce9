"""Seeded chaos test: concurrent writers, readers and maintenance, with WAL failures, kills and power cuts.

Each writer owns some keys and tracks their possible values: exactly one after an acknowledged write, old or new after
an unknown outcome. Strong reads must return a possible value, no key may be counted twice, and all invariants must hold
at the end.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from elanus.app.server.roles import ProcessContext, Roles
from elanus.base.errors import Action, DiskFullError, ElanusError, OutcomeUnknownError, StorageError
from elanus.model.channel import Position
from elanus.testing.harness.standalone import Options, World
from elanus.wal.log import Confirm, Log, LogWriter
from tests.nodes.node_calls import Client, row, run

KEYS_OF_WRITER = 6
CALL_S_MAX = 60.0


class FlakyWriter:
    """A WAL writer that fails intermittently, in every way its interface allows."""

    def __init__(self, writer: LogWriter, log: FlakyLog) -> None:
        self._writer = writer
        self._log = log
        self._dead: ElanusError | None = None
        self.term, self.report = writer.term, writer.report

    @property
    def end(self) -> Position:
        return self._writer.end

    async def append(self, records: Sequence[Any]) -> Position:
        if self._dead is not None:
            raise type(self._dead)(self._dead.message)
        fault = self._log.rng.random() if self._log.failing else 1.0
        if fault < 0.03:
            self._dead = DiskFullError("no room, says the test")
            raise self._dead
        if fault < 0.06:
            self._dead = StorageError("broken, says the test")
            raise self._dead
        first = await self._writer.append(records)
        if fault < 0.09:
            self._dead = OutcomeUnknownError("who knows, says the test")
            raise self._dead
        return first

    async def close(self) -> None:
        await self._writer.close()


class FlakyLog:
    """A log whose writers fail."""

    def __init__(self, log: Log, rng: random.Random) -> None:
        self._log = log
        self.rng = rng
        self.failing = True
        self.read = log.read
        self.truncate = log.truncate

    async def open(self, pchannel: str, term: int, replay_from: Position, confirm: Confirm) -> LogWriter:
        return FlakyWriter(await self._log.open(pchannel, term, replay_from, confirm), self)


class Flaky:
    """Gives the roles of every incarnation a `FlakyLog`."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.failing = False
        self.logs: list[FlakyLog] = []

    def __call__(self, context: ProcessContext) -> Roles:
        log = FlakyLog(context.log, self.rng)
        log.failing = self.failing
        self.logs.append(log)
        return Roles(replace(context, log=log))

    def set_failing(self, failing: bool) -> None:
        self.failing = failing
        for log in self.logs:
            log.failing = failing


class Chaos:
    """One run."""

    def __init__(self, world: World, seed: int) -> None:
        self.world = world
        self.rng = random.Random(seed)
        self.client = Client(world)
        self.calls: set[asyncio.Future[Any]] = set()
        self.up = asyncio.Event()
        self.up.set()
        self.writing = True
        self.acknowledged = 0

    async def call(self, coroutine: Any) -> Any:
        """Return the result, or None if the outcome is unknown."""
        await self.up.wait()
        job = asyncio.ensure_future(asyncio.wait_for(coroutine, CALL_S_MAX))
        self.calls.add(job)
        try:
            await asyncio.wait((job,))
            return None if job.cancelled() or isinstance(job.exception(), TimeoutError) else job.result()
        finally:
            self.calls.discard(job)

    async def write_for_ever(self, first: int) -> dict[int, set[int | None]]:
        possible: dict[int, set[int | None]] = {key: {None} for key in range(first, first + KEYS_OF_WRITER)}
        turn = 0
        while self.writing:
            await self.up.wait()
            turn += 1
            keys = self.rng.sample(sorted(possible), self.rng.randint(1, 3))
            value: int | None = turn
            if self.rng.random() < 0.3:
                value, request = None, self.client.delete_ids(keys)
            elif all(possible[key] == {None} for key in keys) and self.rng.random() < 0.5:
                request = self.client.insert([row(key, turn) for key in keys])
            else:
                request = self.client.upsert([row(key, turn) for key in keys])
            sure = False
            try:
                sure = await self.call(request) is not None
            except ElanusError as error:
                if error.action is not Action.UNKNOWN:
                    continue
            for key in keys:
                possible[key] = {value} if sure else possible[key] | {value}
            self.acknowledged += sure
            if self.rng.random() < 0.4:
                await self.compare(possible)
            await self.world_sleep(self.rng.random() * 0.6)
        return possible

    async def compare(self, possible: dict[int, set[int | None]]) -> None:
        """Assert that every key has a possible value and exactly one row."""
        known = {key: set(values) for key, values in possible.items()}
        among = f"id in {sorted(possible)}"
        try:
            reply = await self.call(self.client.rows(among, ("id", "value")))
            count = await self.call(self.client.count(among))
        except ElanusError as error:
            assert error.action in (Action.RETRY, Action.ELSEWHERE, Action.FENCED), error
            return
        if reply is None or count is None:
            return
        found = {one["id"]: one["value"] for one in reply}
        wrong = {key: (found.get(key), values) for key, values in known.items() if found.get(key) not in values}
        assert not wrong, f"found, possible: {wrong}"
        least = sum(None not in values for values in known.values())
        most = sum(values != {None} for values in known.values())
        assert least <= count <= most, f"counted {count}, possible {least} to {most}"

    async def world_sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def upkeep_for_ever(self) -> None:
        while self.writing:
            await self.up.wait()
            try:
                await self.call(self.client.flush() if self.rng.random() < 0.7 else self.client.compact())
            except ElanusError as error:
                assert error.action is not Action.CORRUPTED, error
            await self.world_sleep(self.rng.random() * 2)

    async def crash(self) -> None:
        self.up.clear()
        power = self.rng.randint(0, 99) if self.rng.random() < 0.5 else None
        for job in list(self.calls):
            job.cancel()
        await self.world.kill()
        if power is not None:
            self.world.backend.cut_power(power)  # type: ignore[union-attr]
        await self.world.start()
        self.up.set()

    async def play(self, lives: int) -> None:
        parts = self.world.parts
        assert isinstance(parts, Flaky)
        await self.client.create(shard_count=2)
        parts.set_failing(True)
        writers = [asyncio.ensure_future(self.write_for_ever(100 * number)) for number in range(1, 4)]
        upkeep = asyncio.ensure_future(self.upkeep_for_ever())
        for _ in range(lives):
            await self.world_sleep(self.rng.random() * 6)
            for _ in range(self.rng.randint(0, 40)):
                await asyncio.sleep(0)
            await self.crash()
        await self.world_sleep(3)
        self.writing = False
        outcomes = await asyncio.gather(*writers)
        await upkeep
        parts.set_failing(False)
        await self.world_sleep(5)
        for possible in outcomes:
            await self.compare(possible)
        assert self.acknowledged > 10
        await self.client.flush()
        await self.world.settle()
        for possible in outcomes:
            await self.compare(possible)


def chaos(seed: int) -> None:
    async def scenario(world: World) -> None:
        await Chaos(world, seed).play(lives=4)

    options = Options(
        codec=seed % 2 == 1,
        query_nodes=1 + seed % 3 // 2,
        growing_bytes_max=(64 * 1024 * 1024, 2000)[seed % 2],
        growing_idle_s=3.0,
        log_file_bytes_max=8192,
    )
    run(scenario, options, seed=seed, parts=Flaky(seed))


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(3))
def test_nothing_acknowledged_is_lost_doubled_or_revived(seed: int) -> None:
    chaos(seed)


@pytest.mark.extended
@pytest.mark.apart
@pytest.mark.parametrize("seed", [*range(3, 6), *range(1000, 1120)])
@pytest.mark.sampled(2)
def test_chaos_over_many_seeds(seed: int) -> None:
    chaos(seed)
