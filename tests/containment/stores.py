"""A small store in virtual time with every kind of segment file, and ways to damage it."""

from __future__ import annotations

from collections.abc import Callable

from elanus.base.runtime.tasks import LoopTasks
from elanus.model.health import ConditionKind
from elanus.model.requests import CollectionRequest
from elanus.testing.client import Client, rows
from elanus.testing.fakes.disk import ForgettingDisk
from elanus.testing.harness.standalone import VirtualBackend, World

ROW_COUNT = 1100
"""Enough for a segment to get an index."""
LIVE_IDS = list(range(1, ROW_COUNT))

DAMAGES: dict[str, Callable[[ForgettingDisk, str], None]] = {
    "flipped": lambda disk, path: disk.damage(path, disk.size(path) // 2, 1),
    "truncated": lambda disk, path: disk.cut(path, disk.size(path) // 2),
    "missing": lambda disk, path: disk.remove(path),
}


def disk_of(world: World) -> ForgettingDisk:
    assert isinstance(world.backend, VirtualBackend)
    return world.backend.disk


def path_of(world: World, key: str) -> str:
    return f"{world.backend.folder}/objects/{key}"


async def fill(world: World) -> tuple[Client, Client]:
    """Create `c`, with an indexed segment and a deletion vector, and `other`, with one unflushed row."""
    client, other = Client(world), Client(world, "other")
    await client.create(index_type="IVF_FLAT")
    await other.create()
    await client.insert(rows(range(ROW_COUNT)))
    await client.flush()
    await client.wait_indexed()
    await client.delete_ids([0])
    await client.flush()
    await other.insert(rows([1]))
    await world.sleep(10)
    return client, other


async def keys_of(world: World, name: str = "c") -> dict[str, str]:
    """Return the key of one file of each kind in the collection's first shard."""
    description = await world.proxy.describe_collection(CollectionRequest(collection=name))
    head = await world.process.leader.context.manifests.read(description.virtual_channels[0])
    assert head is not None and head.pointer.record.previous is not None
    entry = head.manifest.segments[0]
    return {
        "scalars": entry.scalars.key,
        "vectors": next(iter(entry.vectors.values())).key,
        "deletes": entry.deletion_vectors[0].file.key,
        "index": entry.indexes[0].file.key,
        "manifest": head.pointer.record.file.key,
        "previous manifest": head.pointer.record.previous.key,
    }


async def reasons(world: World, kind: ConditionKind) -> list[str]:
    """Return the health lines of one kind."""
    return [one.line() for one in await world.process.coordinator.conditions() if one.kind is kind]


def expect_faults(world: World) -> list[str]:
    """Collect the names of contained errors until the next start, instead of failing the test on them."""
    reported: list[str] = []
    tasks = world.process.runtime.tasks
    assert isinstance(tasks, LoopTasks)
    tasks.on_fault = lambda name, error: reported.append(name)
    return reported
