"""`SegmentCopies` against a model that keeps one state for each copy, under random transitions."""

from __future__ import annotations

import random
from collections import Counter
from itertools import product

import pytest
from msgspec.structs import replace

from elanus.model.channel import ORIGIN, Position
from elanus.model.segment import FileRef, Manifest, SegmentEntry
from elanus.nodes.coordinator.balance.copies import Copy, CopyState, SegmentCopies, ShardCopies, weigh
from elanus.nodes.coordinator.balance.segment_balancer import SegmentNodes

REQUESTED, LOADED, SHOWN, RELEASING = CopyState
NODE_IDS = (1, 2, 3)
SEGMENT_IDS = ((10, 11, 12), (20, 21))
"""Those of each shard."""
MANIFEST = Manifest("shard", 1, 1, "token", 1)
ENTRIES = {
    segment_id: SegmentEntry(segment_id, 1, 1, 0, ORIGIN, 1, 2, FileRef("scalars", 1000 * segment_id, 0))
    for segment_ids in SEGMENT_IDS
    for segment_id in segment_ids
}
ALL_COPIES = {Copy(*pair) for pair in product(ENTRIES, NODE_IDS)}


def list_copies(plan: SegmentNodes) -> set[Copy]:
    return {Copy(segment_id, node_id) for segment_id, nodes in plan.items() for node_id in nodes}


class Machine:
    """Each step acts on one shard. `states` has the copies that were requested, and `held` those that nodes have."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.copies = SegmentCopies()
        self.shards = [ShardCopies() for _ in SEGMENT_IDS]
        self.plans: dict[int, tuple[SegmentNodes, set[Copy]]] = {}
        """By shard, the locations and all the copies of a plan that is not shown yet."""
        self.states: dict[Copy, CopyState] = {}
        self.held = set(self.rng.sample(sorted(ALL_COPIES), 4))
        self.inherited = set(self.held)
        for node_id in NODE_IDS:
            sizes = {one: ENTRIES[one].size_bytes for one, at in self.held if at == node_id}
            self.copies.adopt(node_id, sizes)

    def select(self, number: int, *states: CopyState) -> list[Copy]:
        own = (copy for copy in self.states if copy.segment_id in SEGMENT_IDS[number])
        return sorted(copy for copy in own if not states or self.states[copy] in states)

    def draw_plan(self, segment_ids: list[int]) -> SegmentNodes:
        return {one: tuple(self.rng.sample(NODE_IDS, self.rng.randint(1, 2))) for one in segment_ids}

    def lose(self, copies: set[Copy]) -> None:
        self.held -= copies
        self.inherited -= copies

    def request(self, number: int) -> None:
        segment_ids = self.rng.sample(SEGMENT_IDS[number], self.rng.randint(0, len(SEGMENT_IDS[number])))
        planned, serving = self.draw_plan(segment_ids), self.draw_plan(segment_ids[: self.rng.randint(0, 1)])
        self.copies.request(self.shards[number], planned, serving)
        requested = list_copies(planned) | list_copies(serving)
        self.plans[number] = planned | serving, requested
        self.states |= {copy: REQUESTED for copy in requested if self.states.get(copy) is not SHOWN}

    def load(self, number: int) -> None:
        for copy in self.select(number, REQUESTED, SHOWN):
            if self.rng.random() < 0.7:
                self.copies.note_loaded(copy.node_id, [ENTRIES[copy.segment_id]], MANIFEST)
                self.held.add(copy)
                self.inherited.discard(copy)

    def show(self, number: int) -> None:
        if number not in self.plans:
            return
        locations, requested = self.plans.pop(number)
        self.copies.show(self.shards[number], locations)
        self.states |= dict.fromkeys(self.select(number), RELEASING)
        self.states |= dict.fromkeys(requested, REQUESTED)
        self.states |= dict.fromkeys(list_copies(locations), SHOWN)

    def withdraw(self, number: int) -> None:
        self.plans.pop(number, None)
        self.copies.withdraw(self.shards[number])
        self.states |= dict.fromkeys(self.select(number), RELEASING)

    def release(self, number: int) -> None:
        releasable = self.copies.list_releasable(self.shards[number])
        named = [Copy(one, node_id) for node_id, segment_ids in releasable for one in segment_ids]
        assert sorted(named) == self.select(number, RELEASING)  # invariants 2 and 3
        for node_id, segment_ids in releasable[: self.rng.randint(1, len(NODE_IDS))]:  # The next call fails.
            self.copies.note_released(node_id, segment_ids)
            self.copies.finish_release(self.shards[number], node_id)
            for segment_id in segment_ids:
                del self.states[Copy(segment_id, node_id)]
                self.lose({Copy(segment_id, node_id)})

    def unload(self, number: int) -> None:
        self.plans.pop(number, None)
        known, released = self.select(number), set()
        for node_id, segment_ids in self.copies.list_all(self.shards[number]):
            self.copies.note_released(node_id, segment_ids)
            released |= {Copy(one, node_id) for one in segment_ids}
        self.copies.clear(self.shards[number])
        known_ids = {copy.segment_id for copy in known}
        assert released == {*known, *(copy for copy in self.held if copy.segment_id in known_ids)}
        self.lose(released)
        self.states = {copy: state for copy, state in self.states.items() if copy not in known}

    def damage(self, number: int) -> None:
        copy = Copy(self.rng.choice(SEGMENT_IDS[number]), self.rng.choice(NODE_IDS))
        self.copies.note_lost(copy)
        self.lose({copy})

    def leave(self, number: int) -> None:
        node_id, departures = self.rng.choice(NODE_IDS), self.copies.departures
        if node_id in self.copies.held:
            self.copies.drop_node(node_id)
            assert self.copies.departures == departures + 1
            self.lose({copy for copy in self.held if copy.node_id == node_id})

    def expect_state(self, copy: Copy) -> CopyState | None:
        state = self.states.get(copy)
        return LOADED if state in (None, REQUESTED) and copy in self.held else state

    def check(self) -> None:
        for shard, segment_ids in zip(self.shards, SEGMENT_IDS, strict=True):
            assert list_copies(shard.shown) <= shard.requested  # invariant 1
            for copy in map(Copy._make, product(segment_ids, NODE_IDS)):
                assert self.copies.state_of(shard, copy) is self.expect_state(copy), copy
        assert list_copies(self.copies.find_holders(ENTRIES)) == self.held  # type: ignore[arg-type]
        for node_id in NODE_IDS:  # invariant 4
            assert self.copies.weigh_node(node_id) == sum(weigh(ENTRIES[one]) for one, at in self.held if at == node_id)
        assert self.copies.find_orphans(ALL_COPIES) == ALL_COPIES - self.states.keys() - (self.held - self.inherited)


def test_random_transitions_keep_the_invariants() -> None:
    steps = [Machine.request, Machine.load, Machine.show, Machine.release] * 3
    steps += [Machine.withdraw, Machine.unload, Machine.damage, Machine.leave]
    changes = Counter[tuple[CopyState | None, CopyState | None]]()
    for seed in range(10):
        machine = Machine(seed)
        for _ in range(80):
            before = {copy: machine.expect_state(copy) for copy in ALL_COPIES}
            machine.rng.choice(steps)(machine, machine.rng.randrange(len(SEGMENT_IDS)))
            machine.check()
            changes.update((state, machine.expect_state(copy)) for copy, state in before.items())
    diagram = [(None, REQUESTED), (REQUESTED, LOADED), (LOADED, REQUESTED), (LOADED, SHOWN), (RELEASING, LOADED)]
    diagram += [(REQUESTED, RELEASING), (LOADED, RELEASING), (SHOWN, RELEASING), (RELEASING, None)]
    assert all(changes[edge] for edge in diagram)


@pytest.mark.parametrize("is_shown", [False, True])
def test_predicted_weights_count_loads_moves_and_releases(is_shown: bool) -> None:
    copies, shard, other = SegmentCopies(), ShardCopies(), ShardCopies()
    for owner, plan in ((shard, {10: (1,), 11: (1,)}), (other, {20: (2,)})):
        copies.request(owner, plan, {})
        copies.show(owner, plan)
    copies.note_loaded(1, [ENTRIES[10], ENTRIES[11]], MANIFEST)
    copies.note_loaded(2, [ENTRIES[20]], MANIFEST)
    copies.request(other, {21: (3,)}, {})
    if is_shown:
        copies.show(other, {21: (3,)})
    with copies.replacing(other), copies.loading({1: [ENTRIES[10]], 3: [ENTRIES[21]]}):
        assert copies.predict_weights(shard, {10}, {3: 5}) == {1: weigh(ENTRIES[10]), 2: 0, 3: weigh(ENTRIES[21]) + 5}
    assert copies.predict_weights(shard, {10, 11}, {})[2] == (0 if is_shown else weigh(ENTRIES[20]))


def test_an_orphan_is_confirmed_by_a_second_check() -> None:
    copies = SegmentCopies()
    assert copies.list_confirmed({Copy(10, 1)}) == []
    copies.suspect({Copy(10, 1)})
    assert copies.list_confirmed({Copy(10, 1), Copy(11, 1)}) == [(1, (10,))]


def test_a_flush_of_deletes_outdates_the_loaded_copies() -> None:
    copies, entry = SegmentCopies(), ENTRIES[10]
    copies.note_loaded(1, [entry], MANIFEST)
    flushed = replace(MANIFEST, flushed_through=Position(1, 5))
    outdated = [copies.find_outdated(manifest, [entry], {10: (1,)}) for manifest in (MANIFEST, flushed)]
    assert outdated == [{}, {1: [entry]}]
