"""The calls behind the health port, `elanus status` and `elanus check`."""

from __future__ import annotations

from typing import Protocol

import msgspec

from elanus.meta.integrity import FileDamage
from elanus.model.health import Condition
from elanus.nodes.protocols.call_traits import Effect, call, reads


class CollectionCheck(msgspec.Struct, frozen=True, kw_only=True):
    """The result of verifying every file of a collection. `remaining_count` collections have a higher id."""

    collection_id: int
    name: str
    file_count: int
    size_bytes: int
    damage: tuple[FileDamage, ...] = ()
    remaining_count: int = 0


class ConditionSource(Protocol):
    """A node that reports what degrades it."""

    @reads
    async def conditions(self) -> tuple[Condition, ...]:
        """Return the collections that are loading or quarantined, and why writes are refused."""
        ...


class StoreHealth(ConditionSource, Protocol):
    """The health of a whole store. The coordinator implements it, and proxies offer it."""

    @call(Effect.SAME, lasts=True)
    async def check_collection(self, after_id: int) -> CollectionCheck | None:
        """Verify the collection with the lowest id above `after_id`; None if there is none.

        Damage has its usual consequences: derived files are replaced, any other quarantines the collection.
        """
        ...
