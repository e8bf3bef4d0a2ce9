"""What filters cache in growing segments counts toward the memory budget."""

import numpy as np

from elanus.base.process.memory_budget import Consumer
from elanus.model.schema import CollectionSchema
from elanus.segment.cache.derived import DerivedCache
from elanus.segment.growing import GrowingSegment
from elanus.testing.client import FIELDS, Client, row
from elanus.testing.harness.standalone import Options, World, play


def test_parsed_json_is_charged_to_the_budget() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(dynamic=True)
        await client.insert([row(key, user=f"{key:0200}") for key in range(100)])
        before_bytes = world.process.runtime.memory.held_bytes(Consumer.CACHES)
        assert await client.count('user > "0"') == 100
        assert world.process.runtime.memory.held_bytes(Consumer.CACHES) - before_bytes >= 100 * 200

    play(scenario, Options())


def test_caches_leave_by_eviction_or_with_their_segment() -> None:
    caches = DerivedCache()
    segments = [GrowingSegment(number, CollectionSchema("c", FIELDS)) for number in range(3)]
    for number in (0, 1, 2, 0):
        segments[number].texts.put(("path",), np.zeros(100, np.uint8))
        caches.note(segments[number])
    assert caches.count_bytes() == 300
    assert caches.evict(1) == 100
    assert [segment.derived_bytes for segment in segments] == [100, 0, 100]
    del segments[0]
    assert caches.count_bytes() == 100


def test_entries_of_freed_segments_leave_without_a_memory_budget() -> None:
    caches = DerivedCache()
    caches.note(GrowingSegment(1, CollectionSchema("c", FIELDS)))
    caches.forget("a released segment")
    assert caches.entry_count == 0
