"""Released calls of `Placement`, `ShardState` and the classes that took a `Placement`. Each takes `self` first."""

from __future__ import annotations

from collections.abc import Sequence, Set
from dataclasses import replace
from typing import Any, Final

from elanus.meta.records import Collection, LoadRecord
from elanus.nodes.coordinator.balance.copies import ShardCopies
from elanus.nodes.coordinator.balance.memory_check import MemoryCheck
from elanus.nodes.coordinator.balance.placement import Placement
from elanus.nodes.coordinator.balance.shards import Shards, ShardState
from elanus.nodes.coordinator.enforcement.disk_quotas import DiskQuotas
from elanus.nodes.coordinator.jobs.background_tasks import BackgroundTasks
from elanus.nodes.coordinator.jobs.scheduler import BackgroundScheduler

_PLACEMENT_POSITION: Final = 2


# --- Placement ------------------------------------------------------------------------------------------------------
async def read_shard(self: Placement, vchannel: str) -> ShardState | None:
    return await self.shards.read(vchannel)


async def read_cached_shard(self: Placement, vchannel: str) -> ShardState | None:
    return await self.shards.read_cached(vchannel)


def is_read(self: Placement, vchannel: str, version: int) -> bool:
    return self.shards.is_read(vchannel, version)


async def fetch_owner_status(self: Placement, vchannel: str) -> Any:
    return await self.owner_calls.status(vchannel)


async def fetch_growing_partitions(self: Placement, vchannel: str) -> Set[int]:
    return await self.owner_calls.growing_partitions(vchannel)


async def mark_log(
    self: Placement,
    vchannel: str,
    schema_version: int,
    *,
    awaited_version: int = 0,
    precedes_swap: bool = False,
    after_timestamp: int = 0,
) -> int:
    return await self.owner_calls.mark_log(
        vchannel,
        schema_version,
        awaited_version=awaited_version,
        precedes_swap=precedes_swap,
        after_timestamp=after_timestamp,
    )


async def flush_deletes(self: Placement, vchannel: str, timestamp: int, *, with_rows: bool = False) -> bool:
    return await self.owner_calls.flush_deletes(vchannel, timestamp, with_rows=with_rows)


async def check_memory(self: Placement, collection: Collection, load: LoadRecord) -> None:
    tasks = vars(self._loader)["_tasks"]
    await MemoryCheck(tasks, self._peers, self._node_groups, self.shards, self.copies).check(collection, load)


held = property(lambda self: self.copies.held, lambda self, value: vars(self.copies).update(_held=value))


# --- ShardState -----------------------------------------------------------------------------------------------------
def _forward_to_copies(name: str) -> property:
    return property(lambda self: getattr(self.copies, name), lambda self, value: setattr(self.copies, name, value))


locations = _forward_to_copies("shown")
requested = _forward_to_copies("requested")
surplus = _forward_to_copies("releasing")
arrivals = _forward_to_copies("arrivals")


def init_shard_state(self: ShardState, *arguments: Any, **keywords: Any) -> None:
    if "asked" in keywords:
        keywords["requested"] = keywords.pop("asked")
    _init_with_copies(self, *arguments, **keywords)


def _init_with_copies(
    self: ShardState,
    manifest: Any,
    pointer: Any,
    locations: Any = None,
    targets: Any = None,
    served_version: int = -1,
    requested: Any = None,
    surplus: Any = None,
    settled_for: Any = None,
    served_segments: Any = (),
    manual_moves: Any = None,
    manual_for: Any = (),
    moved_for: Any = ((), True),
    arrivals: Any = None,
    has_inherited_view: bool = False,
    freed_versions: Any = None,
    *,
    copies: ShardCopies | None = None,
) -> None:
    """`copies` comes from `dataclasses.replace`, beside the released fields that it changes."""
    released = {"shown": locations, "requested": requested, "releasing": surplus, "arrivals": arrivals}
    given = {name: value for name, value in released.items() if value is not None}
    ShardState.__init__(
        self,
        manifest,
        pointer,
        copies=replace(copies or ShardCopies(), **given),
        targets={} if targets is None else targets,
        served_version=served_version,
        settled_for=settled_for,
        served_segments=served_segments,
        manual_moves={} if manual_moves is None else manual_moves,
        manual_for=manual_for,
        moved_for=moved_for,
        has_inherited_view=has_inherited_view,
        freed_versions={} if freed_versions is None else freed_versions,
    )


# --- classes that took a Placement ----------------------------------------------------------------------------------
def _pass_shards(arguments: Sequence[Any], keywords: dict[str, Any]) -> tuple[Any, list[Any]]:
    """Return the `Placement` of a released call and its positional arguments. Its shards take its place in the call."""
    positional = list(arguments)
    is_positional = len(positional) > _PLACEMENT_POSITION
    placement = positional[_PLACEMENT_POSITION] if is_positional else keywords.pop("placement", None)
    if placement is None or isinstance(placement, Shards):
        raise TypeError("the arguments fit neither the current constructor nor a released one")
    if is_positional:
        positional[_PLACEMENT_POSITION] = placement.shards
    else:
        keywords["shards"] = placement.shards
    return placement, positional


def init_background_tasks(self: BackgroundTasks, *arguments: Any, **keywords: Any) -> None:
    placement, positional = _pass_shards(arguments, keywords)
    keywords.update(owner_calls=placement.owner_calls, term=placement.term)
    BackgroundTasks.__init__(self, *positional, **keywords)
    vars(self)["placement"] = placement


def init_scheduler(self: BackgroundScheduler, *arguments: Any, **keywords: Any) -> None:
    placement, positional = _pass_shards(arguments, keywords)
    keywords.update(owner_calls=placement.owner_calls, term=placement.term)
    BackgroundScheduler.__init__(self, *positional, **keywords)


def init_disk_quotas(self: DiskQuotas, *arguments: Any, **keywords: Any) -> None:
    _, positional = _pass_shards(arguments, keywords)
    DiskQuotas.__init__(self, *positional, **keywords)
