"""The stores that the log suite runs on."""

from __future__ import annotations

from collections.abc import Callable

from elanus.base.runtime.interfaces import Doors
from elanus.objects.store import ObjectStore
from elanus.testing.fakes.disk import ForgettingDisk
from elanus.testing.fakes.faulty_broker import HostileBroker, StoredTopics, Trouble
from elanus.wal.local.log import FileLog
from elanus.wal.memory import MemoryLog
from elanus.wal.mq.client import Broker
from elanus.wal.mq.log import BrokerLog
from elanus.wal.object_store.log import ObjectLog


class MemoryHarness:
    """One shared memory log; a process that dies leaves it as it is."""

    def __init__(self, doors: Doors, pause_s: float = 0.0) -> None:
        async def pause() -> None:
            await doors.clock.sleep(pause_s)

        self.log = MemoryLog(doors.tasks, pause)

    async def restart(self) -> None:
        return


class FileHarness:
    """A file log; a process that dies leaves its files as they are seen, synced or not."""

    def __init__(self, doors: Doors, folder: str, file_bytes_max: int) -> None:
        self._doors = doors
        self._folder = folder
        self._file_bytes_max = file_bytes_max
        self.log = self._new()

    async def restart(self) -> None:
        if isinstance(self._doors.files, ForgettingDisk):
            self._doors.files.restart()
        self.log = self._new()

    def _new(self) -> FileLog:
        return FileLog(self._doors, self._folder, file_bytes_max=self._file_bytes_max)


class ObjectHarness:
    """A log on an object store; a process that dies leaves the objects."""

    def __init__(self, doors: Doors, store: ObjectStore) -> None:
        self._doors = doors
        self._store = store
        self.log = ObjectLog(doors, store)

    async def restart(self) -> None:
        self.log = ObjectLog(self._doors, self._store)


class BrokerHarness:
    """A log on a broker; a process that dies leaves the topics, and what it had sent may still arrive."""

    def __init__(self, doors: Doors, connect: Callable[[], Broker]) -> None:
        self._doors = doors
        self._connect = connect
        self.log = BrokerLog(doors, connect())

    async def restart(self) -> None:
        self.log = BrokerLog(self._doors, self._connect())


def hostile_harness(doors: Doors, trouble: Trouble) -> BrokerHarness:
    """On a broker in memory."""
    topics: StoredTopics = {}
    return BrokerHarness(doors, lambda: HostileBroker(doors, topics, trouble))
