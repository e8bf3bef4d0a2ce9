"""The soak's server in virtual time. Its measures are counts, so they do not depend on the machine."""

from __future__ import annotations

import asyncio
import gc
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from types import FunctionType, ModuleType
from typing import Any, Final

import msgspec
import numpy as np

from elanus.app.server.roles import ProcessContext, Roles
from elanus.base.process.memory_budget import MemoryBudget
from elanus.model.requests import AddFieldRequest
from elanus.model.schema import FieldSchema
from elanus.model.schema_changes import ChangeSchemaRequest, DropField
from elanus.model.snapshots import CreateSnapshotRequest, SnapshotRequest
from elanus.model.types import DataType
from elanus.nodes.streaming.node import StreamingNode
from elanus.testing.client import ID, VALUE, Client
from elanus.testing.fakes.disk import ForgettingDisk
from elanus.testing.fakes.virtual_time import VirtualLoop
from elanus.testing.harness.standalone import Options, VirtualBackend, World, raise_unexpected, unless_died
from elanus.testing.history import LogHistory, ObjectHistory
from tests.endurance.soak.workload import DIMENSION, TICKS, Row, Sample

FIELDS: Final = (ID, FieldSchema(0, "vector", DataType.FLOAT_VECTOR, type_params={"dim": str(DIMENSION)}), VALUE)
EXTRA: Final = FieldSchema(0, "extra", DataType.INT64, nullable=True)
_NOT_THE_SERVER: Final = (ForgettingDisk, LogHistory, ObjectHistory, World, type, ModuleType, asyncio.AbstractEventLoop)


def roles_with(memory_bytes: int = 0, **limits: Any) -> Callable[[ProcessContext], Roles]:
    """Return a factory of roles with a memory budget and with other `StreamingLimits`."""

    def streaming(*arguments: Any) -> StreamingNode:
        return StreamingNode(*arguments[:4], msgspec.structs.replace(arguments[4], **limits), *arguments[5:])

    def make(context: ProcessContext) -> Roles:
        budget = MemoryBudget(memory_bytes, context.runtime.clock)
        roles = Roles(replace(context, runtime=replace(context.runtime, memory=budget)))
        roles.streaming_kind = streaming
        return roles

    return make


def play_for_days(scenario: Callable[[World], Awaitable[None]], roles: Callable[[ProcessContext], Roles]) -> None:
    """Run a scenario like `harness.standalone.play`, but without its limit on virtual time."""
    world = World(VirtualBackend(), Options(log_file_bytes_max=8 * 1024), roles)

    async def main() -> None:
        await world.start()
        await unless_died(world, scenario(world))
        await world.stop()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())
    raise_unexpected(world)


def reachable_bytes(roots: Sequence[object], skipped: Sequence[object] = ()) -> int:
    """Return the size of all objects that the roots keep alive, apart from code and the test's own."""
    seen, waiting, total = {id(one) for one in skipped}, list(roots), 0
    while waiting:
        found = waiting.pop()
        if id(found) in seen or isinstance(found, _NOT_THE_SERVER):
            continue
        seen.add(id(found))
        total += sys.getsizeof(found)
        if isinstance(found, FunctionType):
            waiting += found.__closure__ or ()
        else:
            waiting += [found.base] if isinstance(found, np.ndarray) else gc.get_referents(found)
    return total


def entries(world: World, directory: str) -> Iterator[int]:
    """Yield the size of each file below a directory of the store, and 0 for each directory."""
    assert isinstance(world.backend, VirtualBackend)
    disk = world.backend.disk
    for name in disk.list(f"{world.backend.folder}/{directory}"):
        try:
            yield disk.size(f"{world.backend.folder}/{directory}/{name}")
        except FileNotFoundError:
            yield 0
            yield from entries(world, f"{directory}/{name}")


class VirtualServer:
    """A `workload.Server` on a world."""

    def __init__(self, world: World) -> None:
        self._world = world

    def _client(self, name: str) -> Client:
        return Client(self._world, name, FIELDS)

    async def create(self, name: str) -> None:
        await self._client(name).create()

    async def drop(self, name: str) -> None:
        await self._client(name).drop()

    async def upsert(self, name: str, rows: Sequence[Row]) -> None:
        await self._client(name).upsert(rows)

    async def delete(self, name: str, filter_: str) -> None:
        await self._client(name).delete(filter_)

    async def nearest(self, name: str, vector: Sequence[float], count: int) -> list[int]:
        return [key for key, _ in await self._client(name).search(vector, count)]

    async def values(self, name: str) -> dict[int, int]:
        return await self._client(name).values()

    async def set_extra_field(self, name: str, *, present: bool) -> None:
        if present:
            await self._world.proxy.add_field(AddFieldRequest(collection=name, field=EXTRA))
        else:
            await self._world.proxy.change_schema(ChangeSchemaRequest(collection=name, change=DropField(EXTRA.name)))

    async def set_snapshot(self, name: str, *, present: bool) -> None:
        if present:
            await self._world.proxy.create_snapshot(CreateSnapshotRequest(collection=name, name="hourly"))
        else:
            await self._world.proxy.drop_snapshot(SnapshotRequest(collection=name, name="hourly"))

    async def crash(self) -> None:
        await self._world.crash()

    async def tick(self) -> None:
        await self._world.sleep(3600 / TICKS)

    async def sample(self) -> Sample:
        world, process = self._world, self._world.process
        objects = list(entries(world, "objects"))
        shards = [shard for one in process.streaming._channels.values() for shard in one.channel.shards.values()]
        views = [shard.view for shard in shards if shard.view is not None]
        # The meta store keeps a history of changes, which has a fixed bound in bytes; its live keys are counted.
        roots = (process.proxy, process.streaming, process.query, process.coordinator, process.runtime.tasks)
        return {
            "memory bytes": reachable_bytes(roots, [process.meta]),
            "WAL bytes": sum(entries(world, "wal")),
            "disk bytes": sum(objects),
            "files and directories": len(objects),
            "meta keys": len(await world.meta.range("")),
            "tasks": len(asyncio.all_tasks()),
            "shards": len(shards),
            "rows scanned": sum(one.row_count for view in views for one in (*view.manifest.segments, *view.growing)),
        }
