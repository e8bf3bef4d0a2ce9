"""Power failure at every disk operation loses no acknowledged operation.

All roles run in one process on the simulated disk (`elanus.testing.fakes.disk`), which handles the WAL, segments,
manifests and their removal. One fixed scenario runs once. At each append, sync, link and removal the process forks
(`branches`), and the child loses power: the disk keeps an arbitrary part of the unsynced data, the store is reopened,
and its contents are compared with what was acknowledged. Some branches lose power again during recovery.

The catalog (SQLite on the real disk in production) is modelled as durable at each commit; SQLite's own crash safety
(`synchronous=FULL`) is not tested.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import subprocess
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import pytest

from elanus.base.errors import Action, ElanusError
from elanus.testing.fakes.disk import ForgettingDisk, Point, PowerCut
from elanus.testing.fakes.virtual_time import VirtualLoop
from elanus.testing.harness.standalone import Options, VirtualBackend, World
from elanus.testing.invariants import check_all
from elanus.testing.sim.run import one_thread
from tests.nodes.node_calls import Client, row
from tests.support.branches import Branches

SEED = 20261123
OPTIONS = Options(
    pchannel_count=1, growing_bytes_max=1500, segment_bytes_max=100_000, retention_ms=0, log_file_bytes_max=3000
)
STEPS = 20
KEYS = 60
# The operations at which power is cut. An unsynced append is equivalent to none, except for its torn tail.
VERBS = frozenset({"append", "sync", "sync_directory", "link", "rename", "remove"})
CALL_S_MAX = 60.0
LASTS_S_MAX = 3600.0

Outcomes = frozenset[int | None]


class Cutter:
    """A disk hook that cuts the power at one point."""

    def __init__(self, at: int = -1) -> None:
        self.at = at
        self.happened = asyncio.Event()

    def __call__(self, point: Point) -> None:
        if point.number == self.at:
            self.cut()

    def cut(self) -> None:
        self.happened.set()
        raise PowerCut


class BranchingCutter(Cutter):
    """A disk hook that cuts the power at every `stride`-th point, each in its own branch."""

    def __init__(self, branches: Branches, stride: int) -> None:
        super().__init__()
        self.points: list[Point] = []
        self._branches = branches
        self._turns = itertools.cycle(range(stride))

    def __call__(self, point: Point) -> None:
        if point.path != VirtualBackend.folder and point.verb in VERBS and next(self._turns) == 0:
            self.points.append(point)
            if self._branches.begin():
                self.cut()


@dataclass
class Play:
    """One server, its client's expectations, and the power cuts."""

    cutter: Cutter
    seed: int
    world: World = field(init=False)
    client: Client = field(init=False)
    possible: dict[int, Outcomes] = field(default_factory=dict)
    there: frozenset[bool] = frozenset((False,))
    done: Counter[str] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        self.world = World(VirtualBackend(self.seed, ForgettingDisk(hook=self.cutter)), OPTIONS)
        self.client = Client(self.world)

    # --- the scenario ---
    async def run(self) -> bool:
        """Run the scenario; return False if the power was cut midway."""
        if not await self.unless_cut(self.world.start()):
            return False
        self.there = frozenset((True, False))
        if not await self.unless_cut(self.client.create(shard_count=2)):
            return False
        self.there = frozenset((True,))
        dice = random.Random(self.seed)
        for number in range(STEPS):
            if not await self.step(dice, number):
                return False
        return True

    async def step(self, dice: random.Random, number: int) -> bool:
        keys = dice.sample(range(KEYS), dice.randint(1, 12))
        choice = dice.random()
        if number % 7 == 5:
            return await self.unless_cut(self.client.flush())
        if number % 13 == 12:
            return await self.unless_cut(self.client.compact())
        if choice < 0.55:
            fresh = dict.fromkeys(keys, number)
            return await self.write(fresh, lambda: self.client.upsert([row(key, number) for key in keys]))
        if choice < 0.75:
            first = 1000 + number * 20
            fresh = dict.fromkeys(range(first, first + 10), number)
            return await self.write(fresh, lambda: self.client.insert([row(key, number) for key in fresh]))
        if choice < 0.9:
            return await self.write(dict.fromkeys(keys), lambda: self.client.delete_ids(keys))
        low = dice.randrange(KEYS)
        gone = {key: None for key in self.possible if low <= key < low + 10}
        return await self.write(gone, lambda: self.client.delete(f"id >= {low} and id < {low + 10}"))

    async def write(self, outcomes: dict[int, int | None], call: Callable[[], Awaitable[object]]) -> bool:
        before = {key: self.of(key) for key in outcomes}
        self.possible |= {key: before[key] | {outcome} for key, outcome in outcomes.items()}
        if not await self.unless_cut(call()):
            self.done["unknown"] += 1
            return False
        self.possible |= {key: frozenset((outcome,)) for key, outcome in outcomes.items()}
        self.done["acknowledged"] += 1
        return True

    def of(self, key: int) -> Outcomes:
        return self.possible.get(key, frozenset((None,)))

    async def unless_cut(self, call: Awaitable[object]) -> bool:
        """Await the call, or the power cut."""
        running = asyncio.ensure_future(call)
        cut = asyncio.ensure_future(self.cutter.happened.wait())
        await asyncio.wait((running, cut), return_when=asyncio.FIRST_COMPLETED, timeout=CALL_S_MAX)
        cut.cancel()
        if running.done() and not running.cancelled() and running.exception() is None:
            # An acknowledged write must survive even if the power is cut at the same instant.
            return True
        assert self.cutter.happened.is_set(), f"a call failed or hangs: {running}"
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        return False

    # --- recovery ---
    async def recover(self, power_seed: int, again_at: int) -> None:
        """Open the store after a cut, with another cut in the recovery if `again_at` is reached in it."""
        backend = self.world.backend
        assert isinstance(backend, VirtualBackend)
        await self.world.kill()
        backend.cut_power(power_seed)
        second = backend.disk.hook = Cutter(again_at)
        self.cutter = second
        if not await self.unless_cut(self.world.start()):
            await self.world.kill()
            backend.cut_power(power_seed + 1)
            self.done["cut again"] += 1
            await self.world.start()
        elif second.happened.is_set():
            await self.world.kill()
            backend.cut_power(power_seed + 2)
            await self.world.start()
        backend.disk.hook = None

    async def check(self) -> None:
        """Assert that exactly the acknowledged data exists, then continue and check the invariants."""
        found = await self.collection_is_there()
        assert found in self.there, f"collection there: {found}, possible {self.there}"
        if not found or False in self.there:
            return
        values = await self.client.values()
        for key in {*self.possible, *values}:
            assert values.get(key) in self.of(key), f"key {key}: {values.get(key)}, possible {self.of(key)}"
        assert await self.client.count() == len(values)
        for key in sorted(values)[:: max(1, len(values) // 4)]:
            hits = await self.client.search([float(key), 0.0], 3)
            assert hits[0] == (key, 0.0), f"search of {key}: {hits}"
        await self.client.upsert([row(key, 999) for key in range(5)])
        assert {key: value for key, value in (await self.client.values()).items() if key < 5} == dict.fromkeys(
            range(5), 999
        )

    async def collection_is_there(self) -> bool:
        try:
            await self.client.load()
        except ElanusError as error:
            assert error.action is Action.FIX_REQUEST, error
            return False
        return True


async def play_all(cutter: BranchingCutter, branches: Branches) -> None:
    """Run the scenario; a branch runs until its power cut and then recovers."""
    play = Play(cutter, SEED)
    is_whole = await play.run()
    if not cutter.happened.is_set():
        assert is_whole
        assert isinstance(play.world.backend, VirtualBackend)
        play.world.backend.disk.hook = None
        await play.check()
        await play.world.stop()
        return
    position = len(cutter.points) - 1
    power_seed = SEED * 100_000 + cutter.points[position].number
    await play.recover(power_seed, again_at=position % 3 * 7 if position % 3 else -1)
    await play.check()
    await check_all(play.world)
    await play.world.stop()
    branches.end(json.dumps(play.done).encode())


def main(stride: int = 1) -> None:
    """Run in virtual time and print the cuts and their outcomes."""
    one_thread()
    branches = Branches()
    cutter = BranchingCutter(branches, stride)

    async def bounded() -> None:
        async with asyncio.timeout(LASTS_S_MAX):
            await play_all(cutter, branches)

    try:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(bounded())
    except BaseException as error:
        if cutter.happened.is_set():
            raise AssertionError(f"cut at {cutter.points[-1]}") from error
        raise
    done = sum((Counter(json.loads(message)) for message in branches.told), Counter[str]())
    print(f"power drill: {len(cutter.points)} cuts {dict(Counter(map(kind_of, cutter.points)))}; {dict(done)}")


def kind_of(point: Point) -> str:
    """Return the category of a cut point."""
    for part in ("/wal/", "/manifests/", "/segments/", "/deletes/", "/catalog/", ".temporary"):
        if part in point.path:
            return f"{point.verb} {part.strip('/.')}"
    return point.verb


@pytest.mark.extended
@pytest.mark.long
@pytest.mark.parametrize("stride", [7, pytest.param(1, marks=pytest.mark.soak)])
def test_a_power_cut_loses_no_acknowledged_write(stride: int) -> None:
    """Runs in a single-threaded subprocess, which can fork."""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    done = subprocess.run(
        [sys.executable, "-m", __name__, str(stride)], env=environment, stdout=subprocess.PIPE, text=True, check=True
    )
    print(done.stdout)
    assert done.stdout.startswith("power drill: ")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
