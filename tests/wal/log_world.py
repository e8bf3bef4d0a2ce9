"""A simulation of overlapping WAL owners and followers, which compares what each of them observes."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from elanus.base.errors import CorruptedError, ElanusError, FencedError, StorageError
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.model.channel import ORIGIN, Position
from elanus.testing.conformance.wal import PCHANNEL, everything
from elanus.testing.fakes.virtual_time import run
from elanus.wal.log import LogWriter, SharedLog, TruncatedError

type Connect = Callable[[Runtime], SharedLog]
"""Opens the log for a new process."""


@dataclass
class World:
    """The meta store's record of one pchannel, and everything that owners and followers observed."""

    runtime: Runtime
    connect: Connect
    rounds: int = 12
    """Each owner appends three batches in a round."""
    truncates_every: int = 4
    term: int = 0
    replay_from: Position = ORIGIN
    acked: dict[Position, bytes] = field(default_factory=dict)
    seen: dict[Position, bytes] = field(default_factory=dict)
    """Every record that any process has read, by position."""
    covered: set[Position] = field(default_factory=set)
    """Records that owners flushed before they moved replay_from."""
    appended: int = 0

    def read(self, position: Position, record: bytes) -> None:
        """Record that a process read a record, which every later owner must then see too."""
        assert self.seen.setdefault(position, record) == record, f"{position} holds two records"
        self.acked[position] = record

    async def own(self) -> None:
        """Run a new owner: take a term, open, replay, append, flush and truncate until fenced."""
        self.term += 1
        term, log = self.term, self.connect(self.runtime)
        await self.runtime.clock.sleep(self.runtime.random.uniform() * 0.5)
        replay_from = self.replay_from
        covered = set(self.covered)
        await self.runtime.clock.sleep(self.runtime.random.uniform() * 0.5)

        async def confirm() -> None:
            await self.runtime.clock.sleep(self.runtime.random.uniform() * 0.2)
            if self.term != term:
                raise FencedError("superseded")

        before = {position for position in self.acked if position.term < term}
        try:
            writer = await log.open(PCHANNEL, term, replay_from, confirm)
        except FencedError, StorageError:
            return
        assert not (writer.report.hole or writer.report.lacks_open), "a false alarm of loss"
        # The replay must include everything that lower terms acknowledge, whether before or after now.
        before |= {position for position in self.acked if position.term < term}
        try:
            replayed = await everything(log, replay_from)
        except StorageError, TruncatedError:
            return
        for position, record in replayed:
            self.read(position, record)
        found = {position for position, _ in replayed} | covered
        self.openings.append((term, found))
        assert before <= found, f"term {term} opened without {sorted(before - found)}"
        await self._serve(log, writer, found)

    openings: list[tuple[int, set[Position]]] = field(default_factory=list)

    async def _serve(self, log: SharedLog, writer: LogWriter, known: set[Position]) -> None:
        jobs: list[Job] = []
        for round_number in range(self.rounds):
            jobs += [self.runtime.tasks.spawn(self._append(writer, known), name="append") for _ in range(3)]
            await self.runtime.clock.sleep(self.runtime.random.uniform() * 0.1)
            if (round_number + 1) % self.truncates_every == 0 and known and self.term == writer.term:
                position = max(known)
                if position > self.replay_from:
                    self.covered |= known
                    self.replay_from = position
                    try:
                        await log.truncate(PCHANNEL, position)
                    except StorageError:
                        continue
        for job in jobs:
            await job.wait()

    async def _append(self, writer: LogWriter, known: set[Position]) -> None:
        self.appended += 1
        records = [b"%d/%d/%d" % (writer.term, self.appended, number) for number in range(1 + self.appended % 3)]
        try:
            first = await writer.append(records)
        except ElanusError:
            return
        for number, record in enumerate(records):
            position = first._replace(offset=number)
            self.read(position, record)
            self.acked[position] = record
            known.add(position)
            for term, found in self.openings:
                assert position.term >= term or position in found, f"{position} was acknowledged beside term {term}"

    async def follow(self, reads: int) -> None:
        """Run Strong reads at a follower: a term check made after an acknowledgement must cover that write."""
        log, done = self.connect(self.runtime), 0
        while done < reads:
            follower, known = log.follow(PCHANNEL, self.replay_from), set(self.covered)
            try:
                while done < reads:
                    requested = set(self.acked)
                    while not await follower.at_end():
                        for position, record in await follower.next():
                            self.read(position, record)
                            known.add(position)
                    assert requested <= known, f"a Strong read missed {sorted(requested - known)}"
                    done += 1
                    await self.runtime.clock.sleep(0.05)
            except TruncatedError:
                continue
            except StorageError:
                done += 1
            finally:
                await follower.close()


async def live(runtime: Runtime, connect: Connect, every_s: float = 3.0, **shape: int) -> World:
    """Run six owners, each starting up to `every_s` after the previous one, and two followers."""
    world = World(runtime, connect, **shape)
    followers = [runtime.tasks.spawn(world.follow(30), name="follower") for _ in range(2)]
    owners = []
    for _ in range(6):
        owners.append(runtime.tasks.spawn(world.own(), name="owner"))
        await runtime.clock.sleep(runtime.random.uniform() * every_s)
    for job in (*owners, *followers):
        await job.wait()
    return world


def play(seed: int, connect: Connect, **shape: int) -> World:
    """Run the simulation in virtual time. `shape` has fields of `World`."""
    return run(lambda runtime: live(runtime, connect, **shape), seed)


def violates_guarantee(connect: Callable[[], Connect], seeds: Iterable[int] = range(60)) -> bool:
    """Return whether any seed, each on its own store, violates a guarantee."""
    for seed in seeds:
        try:
            play(seed, connect())
        except AssertionError, CorruptedError:
            return True
    return False
