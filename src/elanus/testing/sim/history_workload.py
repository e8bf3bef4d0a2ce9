"""A client that changes a collection with a history, and restores it as of earlier times.

Each write changes one key, so its reply's timestamp says from when it counts, whatever the nodes' clocks show. A key
with a write of unknown outcome is not used or compared again.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from elanus.base.errors import ElanusError
from elanus.model.errors import CollectionNotFoundError, SnapshotNotFoundError
from elanus.model.history import HISTORY_PROPERTY, TIME_PREFIX, format_time, timestamp_as_of
from elanus.model.requests import CollectionRequest
from elanus.model.snapshots import RestoreJobsRequest, RestoreSnapshotRequest, SnapshotRequest
from elanus.model.timestamp import physical_ms
from elanus.model.types import SnapshotRestoreState
from elanus.testing.client import Client, rows
from elanus.testing.sim.workload import THINK_S_MAX, Load, Record, Site, UnknownOutcome, Worker, WrongResult

COLLECTION: Final = "history"
KEY_COUNT: Final = 6
OPERATIONS: Final = 12
"""Before each restore."""
WEIGHTS: Final = {"write": 85, "flush": 10, "compact": 5}
RETRY_S: Final = 0.2


class _Write(NamedTuple):
    timestamp: int
    key: int
    value: int | None


async def create_history_collection(site: Site, shard_count: int) -> None:
    """Create and load the collection. It is safe to repeat."""
    await Client(site, COLLECTION).create(shard_count=shard_count, properties={HISTORY_PROPERTY: "86400"})


class HistoryWorker(Worker):
    """The only client of its collection, which it drops before the last of its `Load.restores` restores."""

    def __init__(self, site: Site, load: Load, record: Record, rng: random.Random) -> None:
        super().__init__(site, load, record, rng, 0)
        self._client = Client(site, COLLECTION)
        self._live = list(range(KEY_COUNT))
        self._numbers = itertools.count(KEY_COUNT)
        self._writes: list[_Write] = []

    async def run(self) -> None:
        """Alternate between random operations and restores."""
        for remaining in reversed(range(self._load.restores)):
            for kind in self._rng.choices(list(WEIGHTS), list(WEIGHTS.values()), k=OPERATIONS):
                try:
                    await getattr(self, f"do_{kind}")()
                except ElanusError, UnknownOutcome:
                    await self._site.sleep(RETRY_S)
                await self._site.sleep(self._rng.random() * THINK_S_MAX)
            if not remaining:
                await self._insist("drop history", partial(self._drop, COLLECTION))
            await self._check_restore()
        await self._insist("clean up", self._drop_everything)

    async def do_write(self) -> None:
        """Upsert or delete one key."""
        slot, value = self._rng.randrange(KEY_COUNT), next(self._numbers) if self._rng.random() < 0.7 else None
        key = self._live[slot]
        call = self._client.delete_ids([key]) if value is None else self._client.upsert(rows([key], value))
        try:
            reply = await self._call("write history", call, f"{key}={value}")
        except UnknownOutcome:
            self._live[slot] = next(self._numbers)
            raise
        self._writes.append(_Write(reply.timestamp, key, value))

    async def _check_restore(self) -> None:
        """Restore a time at which some write had just happened. Raises WrongResult if the rows differ."""
        earliest_ms, latest_ms = await self._insist("list history", self._range)
        times = [physical_ms(write.timestamp) + 1 for write in self._writes]
        if not (times := [time_ms for time_ms in times if earliest_ms <= time_ms <= latest_ms]):
            return
        time_ms = self._rng.choice(times)
        copy = await self._insist("restore", partial(self._restore, time_ms))
        found = {key: value for key, value in (await self._insist("read", copy.values)).items() if key in self._live}
        state = {one.key: one.value for one in self._writes if one.timestamp <= timestamp_as_of(time_ms)}
        expected = {key: value for key, value in state.items() if value is not None and key in self._live}
        if found != expected:
            raise WrongResult(f"T12: as of {format_time(time_ms)} the rows were {expected}, but {found} were restored")

    async def _range(self) -> tuple[int, int]:
        ranges = (await self._site.proxy.list_history(CollectionRequest(collection=COLLECTION))).ranges
        return (ranges[-1].earliest_ms, ranges[-1].latest_ms) if ranges else (1, 0)

    async def _restore(self, time_ms: int) -> Client:
        proxy, name = self._site.proxy, f"{COLLECTION}_{next(self._numbers)}"
        request = RestoreSnapshotRequest(collection=COLLECTION, name=TIME_PREFIX + format_time(time_ms), new_name=name)
        job = RestoreJobsRequest(job_id=await proxy.restore_snapshot(request))
        while (reply := (await proxy.snapshot_restores(job))[0]).state is SnapshotRestoreState.EXECUTING:
            await self._site.sleep(RETRY_S)
        if reply.state is SnapshotRestoreState.FAILED:
            raise WrongResult(f"T12: the restore as of {format_time(time_ms)} failed: {reply.reason}")
        return Client(self._site, name)

    async def _drop(self, name: str) -> None:
        with suppress(CollectionNotFoundError):
            await Client(self._site, name).drop()

    async def _drop_everything(self) -> None:
        """Drop the copies, whose rows are in no WAL and so cannot be checked against one, and all snapshots."""
        proxy = self._site.proxy
        for job in await proxy.snapshot_restores(RestoreJobsRequest()):
            if job.state is SnapshotRestoreState.EXECUTING:
                raise UnknownOutcome
            await self._drop(job.collection)
        for one in await proxy.list_snapshots(CollectionRequest()):
            with suppress(SnapshotNotFoundError):
                await proxy.drop_snapshot(SnapshotRequest(collection=one.collection, name=one.name))

    async def _insist[T](self, kind: str, call: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                return await self._call(kind, call(), "")
            except ElanusError, UnknownOutcome:
                await self._site.sleep(RETRY_S)
