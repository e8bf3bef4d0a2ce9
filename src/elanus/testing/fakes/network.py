"""An in-memory network between simulated processes on one event loop, with partitions on demand.

A call runs in the serving process's tasks, so killing that process ends the call and the caller gets a lost reply. A
partition also loses the replies of in-flight calls.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, cast

from elanus.base.errors import ElanusError, ReplyLostError, UnavailableError
from elanus.base.runtime.interfaces import Job, Tasks
from elanus.nodes.protocols.codec import RoleCall, methods, through_codec
from elanus.nodes.protocols.transport import ProcessGoneError


class Network:
    """The listening addresses and the current partitions."""

    def __init__(self) -> None:
        self.listening: dict[str, MemoryTransport] = {}
        self._cuts: set[frozenset[str]] = set()
        self._count = 0

    def transport(self, tasks: Tasks, name: str, *, codec: bool = True) -> MemoryTransport:
        """Return the transport of process `name`. With `codec`, every value is serialized in transit."""
        return MemoryTransport(self, tasks, name, codec)

    def cut(self, one: str, other: str) -> None:
        """Partition these two processes until `mend`."""
        self._cuts.add(frozenset((one, other)))

    def mend(self, one: str, other: str) -> None:
        """Undo `cut`."""
        self._cuts.discard(frozenset((one, other)))

    def vanish(self, name: str) -> None:
        """Remove a dead process's listening addresses."""
        self.listening = {address: one for address, one in self.listening.items() if one.name != name}

    def is_cut(self, one: str, other: str) -> bool:
        """Return whether the two processes are partitioned."""
        return frozenset((one, other)) in self._cuts

    def listen(self, transport: MemoryTransport) -> str:
        """Register the transport at a new address, and return that."""
        self._count += 1
        address = f"memory://{transport.name}#{self._count}"
        self.listening[address] = transport
        return address


class MemoryTransport:
    """A `Transport` on a `Network`."""

    def __init__(self, network: Network, tasks: Tasks, name: str, codec: bool) -> None:
        self.name = name
        self.tasks = tasks
        self.offered: dict[type, object] = {}
        self.running: set[Job] = set()
        self._borders: dict[type, object] = {}
        self._network = network
        self._codec = codec

    async def serve(self, offered: Mapping[type, object]) -> str:
        self.offered = dict(offered)
        self._borders = {}
        return self._network.listen(self)

    def behind_codec[T](self, protocol: type[T]) -> T:
        """Return the role served here, wrapped in the codec."""
        if protocol not in self._borders:
            self._borders[protocol] = through_codec(self.offered[protocol], protocol)
        return cast("T", self._borders[protocol])

    def connect[T](self, address: str, protocol: type[T]) -> T:
        kind: Any = protocol
        return cast("T", _Client({name: self._call(address, method, kind) for name, method in methods(kind).items()}))

    def _call(self, address: str, method: RoleCall, protocol: type) -> Callable[..., Awaitable[Any]]:
        async def direct(*positional: Any, **named: Any) -> Any:
            there = self._reach(address, protocol)
            role: Any = there.offered[protocol]
            return await self._run(there, method, lambda: getattr(role, method.name)(*positional, **named))

        async def encoded(*positional: Any, **named: Any) -> Any:
            there = self._reach(address, protocol)
            boundary: Any = there.behind_codec(protocol)
            return await self._run(there, method, lambda: getattr(boundary, method.name)(*positional, **named))

        return encoded if self._codec else direct

    def _reach(self, address: str, protocol: type) -> MemoryTransport:
        there = self._network.listening.get(address)
        if there is None:
            raise ProcessGoneError(f"{address} cannot be reached")
        if protocol not in there.offered or self._network.is_cut(self.name, there.name):
            raise UnavailableError(f"{address} cannot be reached")
        return there

    async def _run(self, there: MemoryTransport, method: RoleCall, work: Callable[[], Awaitable[Any]]) -> Any:
        """Run the call in the remote process, and return its outcome unless the reply is lost."""
        outcomes: list[Any] = []

        async def do() -> None:
            try:
                outcomes.append(await work())
            except ElanusError as error:
                outcomes.append(error)

        job = there.tasks.spawn(do(), name=f"{there.name}: {method.name}")
        there.running.add(job)
        try:
            await job.wait()
        finally:
            if not job.done() and method.traits.reads:
                job.cancel()
            there.running = {one for one in there.running if not one.done()}
        if not outcomes or self._network.is_cut(self.name, there.name):
            raise ReplyLostError(f"{method.name} at {there.name}: the reply was lost")
        if isinstance(outcomes[0], ElanusError):
            raise outcomes[0]
        return outcomes[0]

    async def close(self) -> None:
        for address in [address for address, one in self._network.listening.items() if one is self]:
            del self._network.listening[address]
        for job in tuple(self.running):
            await job.wait()


class _Client:
    """An object whose methods are the given calls."""

    def __init__(self, calls: Mapping[str, Callable[..., Awaitable[Any]]]) -> None:
        for name, call in calls.items():
            setattr(self, name, call)
