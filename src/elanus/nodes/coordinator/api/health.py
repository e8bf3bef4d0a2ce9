"""The coordinator's calls about damage and degraded conditions."""

from __future__ import annotations

import asyncio
import bisect
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from elanus.base.errors import ElanusError
from elanus.meta.integrity import FileDamage
from elanus.meta.records import Collection
from elanus.model.health import Condition, ConditionKind
from elanus.model.segment import FileRef
from elanus.nodes.coordinator.api.base import Service
from elanus.nodes.protocols.health import CollectionCheck

NODE_CALL_S_MAX: Final = 0.5
"""A streaming node that takes longer to report its conditions is left out; its own health port shows them."""


class Health(Service):
    """Verifies files that nodes report as damaged, and collects what degrades the cluster."""

    async def report_damage(self, collection_id: int, message: str) -> tuple[FileDamage, ...]:
        quarantine = self.leader.quarantine
        quarantine.check(collection_id)
        found = await quarantine.investigate(collection_id, message)
        quarantine.check(collection_id)
        return tuple(found)

    async def check_collection(self, after_id: int) -> CollectionCheck | None:
        leader = self.leader
        created_ids = leader.catalog.created_ids
        position = bisect.bisect_right(created_ids, after_id)
        remaining_count = len(created_ids) - position - 1
        if remaining_count < 0:
            return None
        collection = leader.catalog.collections[created_ids[position]].record
        sizes: list[int] = []

        def count(file: FileRef) -> bool:
            sizes.append(file.size_bytes)
            return True

        damage = await leader.quarantine.verify(collection.collection_id, count)
        if damage:
            await leader.reconcile(collection.collection_id)  # No read after the reply uses a damaged file.
        return CollectionCheck(
            collection_id=collection.collection_id,
            name=self._name(collection),
            file_count=len(sizes),
            size_bytes=sum(sizes),
            damage=tuple(damage),
            remaining_count=remaining_count,
        )

    async def conditions(self) -> tuple[Condition, ...]:
        of_nodes = await asyncio.gather(*(self._of_node(node_id) for node_id in self.leader.peers.streaming))
        found = dict.fromkeys((*self._of_collections(), *(one for reported in of_nodes for one in reported)))
        return tuple(map(self._named, found))

    def _of_collections(self) -> Iterator[Condition]:
        leader = self.leader
        quarantined = leader.quarantine.reasons()
        for collection_id, reason in quarantined.items():
            yield Condition(ConditionKind.QUARANTINED, reason, collection_id)
        for collection_id in sorted(leader.idle.active_ids):
            if collection_id in leader.catalog.loads and collection_id not in quarantined:
                percentage = leader.placement.percentage(leader.catalog.collections[collection_id].record)
                failure = leader.load_failure(collection_id)
                if percentage < 100:
                    reason = f"{percentage} %; {failure}" if failure else f"{percentage} %"
                    yield Condition(ConditionKind.LOADING, reason, collection_id)

    async def _of_node(self, node_id: int) -> tuple[Condition, ...]:
        leader = self.leader
        try:
            return await leader.tasks.timeout(
                NODE_CALL_S_MAX, leader.channels.call_node(node_id, lambda node: node.conditions())
            )
        except ElanusError, TimeoutError:
            return ()

    def _named(self, condition: Condition) -> Condition:
        stored = self.leader.catalog.collections.get(condition.collection_id)
        return condition if stored is None else replace(condition, collection=self._name(stored.record))

    def _name(self, collection: Collection) -> str:
        databases = {one.record.database_id: name for name, one in self.leader.catalog.databases.items()}
        return f"{databases.get(collection.database_id, '')}.{collection.name}"
