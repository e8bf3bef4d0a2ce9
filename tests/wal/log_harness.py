"""Harnesses that run the WAL conformance suite on each backend."""

from __future__ import annotations

from collections.abc import Callable

from elanus.base.runtime.interfaces import Runtime
from elanus.objects.store import ObjectStore
from elanus.testing.fakes.disk import ForgettingDisk
from elanus.testing.fakes.faulty_broker import FaultRates, HostileBroker, StoredTopics
from elanus.testing.fakes.memory_log import MemoryLog
from elanus.wal.local.log import FileLog
from elanus.wal.mq.client import Broker
from elanus.wal.mq.log import BrokerLog
from elanus.wal.object_store.log import ObjectLog


class MemoryHarness:
    """One shared in-memory log, unaffected by a process crash."""

    def __init__(self, runtime: Runtime, pause_s: float = 0.0) -> None:
        async def pause() -> None:
            await runtime.clock.sleep(pause_s)

        self.log = MemoryLog(runtime.tasks, pause)

    async def restart(self) -> None:
        return


class FileHarness:
    """A file log; a crashed process leaves its files as they are, synced or not."""

    def __init__(self, runtime: Runtime, directory: str, file_bytes_max: int) -> None:
        self._runtime = runtime
        self._directory = directory
        self._file_bytes_max = file_bytes_max
        self.log = self._new()

    async def restart(self) -> None:
        if isinstance(self._runtime.files, ForgettingDisk):
            self._runtime.files.restart()
        self.log = self._new()

    def _new(self) -> FileLog:
        return FileLog(self._runtime, self._directory, file_bytes_max=self._file_bytes_max)


class ObjectHarness:
    """A log on an object store; a crashed process leaves its objects."""

    def __init__(self, runtime: Runtime, store: ObjectStore) -> None:
        self._runtime = runtime
        self._store = store
        self.log = ObjectLog(runtime, store, merges_slots=False)

    async def restart(self) -> None:
        self.log = ObjectLog(self._runtime, self._store, merges_slots=False)


class BrokerHarness:
    """A log on a broker; a crashed process leaves its topics, and its sent messages may still arrive."""

    def __init__(self, runtime: Runtime, connect: Callable[[], Broker]) -> None:
        self._runtime = runtime
        self._connect = connect
        self.log = BrokerLog(runtime, connect())

    async def restart(self) -> None:
        self.log = BrokerLog(self._runtime, self._connect())


def hostile_harness(runtime: Runtime, trouble: FaultRates) -> BrokerHarness:
    """Return a harness on a faulty in-memory broker."""
    topics: StoredTopics = {}
    return BrokerHarness(runtime, lambda: HostileBroker(runtime, topics, trouble))
