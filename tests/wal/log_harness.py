"""The stores that the log suite runs on."""

from __future__ import annotations

from collections.abc import Callable

from elanus.base.runtime.interfaces import Runtime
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

    def __init__(self, runtime: Runtime, pause_s: float = 0.0) -> None:
        async def pause() -> None:
            await runtime.clock.sleep(pause_s)

        self.log = MemoryLog(runtime.tasks, pause)

    async def restart(self) -> None:
        return


class FileHarness:
    """A file log; a process that dies leaves its files as they are seen, synced or not."""

    def __init__(self, runtime: Runtime, folder: str, file_bytes_max: int) -> None:
        self._runtime = runtime
        self._folder = folder
        self._file_bytes_max = file_bytes_max
        self.log = self._new()

    async def restart(self) -> None:
        if isinstance(self._runtime.files, ForgettingDisk):
            self._runtime.files.restart()
        self.log = self._new()

    def _new(self) -> FileLog:
        return FileLog(self._runtime, self._folder, file_bytes_max=self._file_bytes_max)


class ObjectHarness:
    """A log on an object store; a process that dies leaves the objects."""

    def __init__(self, runtime: Runtime, store: ObjectStore) -> None:
        self._runtime = runtime
        self._store = store
        self.log = ObjectLog(runtime, store)

    async def restart(self) -> None:
        self.log = ObjectLog(self._runtime, self._store)


class BrokerHarness:
    """A log on a broker; a process that dies leaves the topics, and what it had sent may still arrive."""

    def __init__(self, runtime: Runtime, connect: Callable[[], Broker]) -> None:
        self._runtime = runtime
        self._connect = connect
        self.log = BrokerLog(runtime, connect())

    async def restart(self) -> None:
        self.log = BrokerLog(self._runtime, self._connect())


def hostile_harness(runtime: Runtime, trouble: Trouble) -> BrokerHarness:
    """On a broker in memory."""
    topics: StoredTopics = {}
    return BrokerHarness(runtime, lambda: HostileBroker(runtime, topics, trouble))
