"""An object store with network faults: delays, lost replies, and late or duplicate requests.

At random, a call is delayed; a put succeeds but its reply is lost; a put fails but is executed later; a put is executed
now and again later; or a read fails. Put-if-absent semantics still hold.
"""

from __future__ import annotations

from elanus.base.errors import StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.objects.memory import MemoryObjectStore
from elanus.objects.store import Content, ObjectExistsError, ObjectInfo, buffers

_Keys = list[str]
"""An alias, because the `list` method shadows the builtin inside the class."""


class FaultyObjectStore:
    """One process's `ObjectStore` on a shared `MemoryObjectStore`. `fault_rate` is the share of faulty calls."""

    def __init__(self, runtime: Runtime, shared: MemoryObjectStore, fault_rate: float, delay_s: float = 0.02) -> None:
        self._runtime = runtime
        self._shared = shared
        self._fault_rates = fault_rate
        self._delay_s = delay_s
        self.stopped = False
        """While True, no call is executed or answered."""

    async def put(self, key: str, data: Content) -> None:
        content = b"".join(buffers(data))
        await self._travel()
        rng = self._runtime.random.uniform()
        if rng < self._fault_rates / 4:
            raise StorageError("the request was lost")
        if rng < self._fault_rates / 2:
            self._later(key, content)
            raise StorageError("the request is late")
        if rng < self._fault_rates * 3 / 4:
            self._later(key, content)
        await self._shared.put(key, content)
        await self._travel()
        if rng > 1 - self._fault_rates / 2:
            raise StorageError("the reply was lost")

    def _later(self, key: str, content: bytes) -> None:
        async def execute() -> None:
            await self._runtime.clock.sleep(self._runtime.random.uniform() * 40 * self._delay_s)
            try:
                await self._shared.put(key, content)
            except ObjectExistsError:
                return

        self._runtime.tasks.spawn(execute(), name=f"late put {key}")

    async def get(self, key: str) -> bytes:
        await self._call()
        return await self._shared.get(key)

    async def get_range(self, key: str, offset: int, length: int) -> bytes:
        await self._call()
        return await self._shared.get_range(key, offset, length)

    async def list(self, prefix: str) -> _Keys:
        await self._call()
        return await self._shared.list(prefix)

    async def delete(self, key: str) -> None:
        await self._call()
        await self._shared.delete(key)

    async def stat(self, key: str) -> ObjectInfo | None:
        await self._call()
        return await self._shared.stat(key)

    async def map(self, key: str) -> memoryview:
        return memoryview(await self.get(key))

    def local_path(self, key: str) -> str | None:
        return self._shared.local_path(key)

    async def _call(self) -> None:
        await self._travel()
        if self._runtime.random.uniform() < self._fault_rates / 8:
            raise StorageError("the request or its reply was lost")

    async def _travel(self) -> None:
        await self._runtime.clock.sleep(self._delay_s * self._runtime.random.uniform())
        while self.stopped:
            await self._runtime.clock.sleep(self._delay_s)
