"""Cached filter masks reflect every insert, delete, flush and expiry between two reads."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from elanus.expr import evaluate, parse_filter
from elanus.search import masks
from elanus.search.masks import MaskContext
from elanus.segment.cache import derived
from elanus.segment.cache.derived import DerivedCache
from elanus.segment.growing import GrowingSegment
from elanus.segment.merge import sealed_rows
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment
from elanus.testing.fakes.virtual_time import SeededRandom
from tests.segment.segment_worlds import (
    Reference,
    ReferenceDelete,
    ReferenceRow,
    batch_of,
    deletes_of,
    position,
    schema_of,
    sealed_of,
    select,
)
from tests.support.seeded_random import short_lists

PLAIN = schema_of(strings=False)
MATCHED = msgspec.structs.replace(PLAIN.fields[-1], type_params={"enable_analyzer": "true", "enable_match": "true"})
SCHEMA = msgspec.structs.replace(PLAIN, fields=(*PLAIN.fields[:-1], MATCHED))
FILTERS: dict[str, Callable[[int], bool]] = {
    "": lambda key: True,
    "id > 4": lambda key: key > 4,
    "id > 2 and name is not null": lambda key: key > 2 and key % 2 == 0,
    "name in ['n2', 'n6', 'n8']": lambda key: key in (2, 6, 8),
    "id in [3, 4, 5]": lambda key: key in (3, 4, 5),
    "not (name like 'n%')": lambda key: False,
    "text_match(name, 'N2 n6 n3')": lambda key: key in (2, 6),
    "not phrase_match(name, 'n4')": lambda key: key % 2 == 0 and key != 4,
}
KEYS = short_lists(range(10), 1, 5)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("insert"), KEYS),
        st.tuples(st.just("delete"), KEYS),
        st.tuples(st.just("flush"), st.none()),
        st.tuples(st.just("expire"), st.integers(0, 130)),
        st.tuples(st.just("back"), st.integers(0, 130)),
    ),
    min_size=1,
    max_size=12,
)  # fmt: skip


class World:
    """One growing segment, what was flushed from it, and the reference; timestamps are 10, 20, 30 …"""

    def __init__(self) -> None:
        self.masking = MaskContext(DerivedCache(), SeededRandom(5))
        self.growing = GrowingSegment(1, SCHEMA)
        self.sealed: list[SealedSegment] = []
        self.reference = Reference()
        self.end = 0
        self.expire_before = 0

    def step(self, kind: str, argument: Any) -> None:
        self.end += 10
        at = position(self.end)
        if kind == "insert":
            self.growing.append(batch_of(argument, False), np.full(len(argument), 1), self.end, at)
            self.reference.rows += [ReferenceRow(key, self.end, 1) for key in argument]
        elif kind == "delete":
            deletes = deletes_of(argument, self.end, 0, False)
            self.growing.apply_deletes(deletes)
            for segment in self.sealed:
                segment.apply_deletes(deletes, at)
            self.reference.deletes += [ReferenceDelete(key, self.end, 0) for key in argument]
        elif kind == "flush":
            data = sealed_rows([self.growing.reader()], 1, SCHEMA, self.end, 0)
            if data is not None:
                self.sealed.append(sealed_of(data, SCHEMA, self.end, 1))
            self.growing = GrowingSegment(self.end + 1, SCHEMA)
        elif kind == "expire":
            self.expire_before = argument

    def found_once(self, text: str) -> list[int]:
        """Return the matching keys, using masks only."""
        filter_ = parse_filter(text, SCHEMA)
        keys: list[int] = []
        for reader in (*self.sealed, self.growing.reader()):
            mask = select(reader, filter_, Visibility(self.end), self.masking)
            assert mask is not None
            keys += np.asarray(reader.keys)[mask.rows].tolist()
        return keys

    def found(self, text: str, at: int) -> list[int]:
        """Return the matching keys, checking the cache against a new one."""
        filter_ = parse_filter(text, SCHEMA)
        visibility = Visibility(at, None, (), self.expire_before)
        readers: list[SegmentReader] = [*self.sealed, *([self.growing.reader()] if self.growing.row_count else [])]
        keys: list[int] = []
        for reader in readers:
            masks = (select(reader, filter_, visibility, masking) for masking in (self.masking, None))
            rows, masked = (np.arange(reader.row_count) if mask is None else mask.rows for mask in masks)
            assert rows.tolist() == masked.tolist()
            keys += np.asarray(reader.keys)[rows].tolist()
        return sorted(keys)


@pytest.mark.extended
@settings(max_examples=150, deadline=None)
@given(STEPS)
def test_cached_masks_are_never_stale(steps: list[tuple[str, Any]]) -> None:
    """Each filter runs twice after each step, at the current and at an earlier timestamp."""
    world = World()
    for kind, argument in steps:
        world.step(kind, argument)
        for at in (world.end + 5, argument if kind == "back" else world.end + 5):
            alive = [row.key for row in world.reference.alive(at) if row.timestamp >= world.expire_before]
            for text, passes in FILTERS.items():
                expected = sorted(key for key in alive if passes(key))
                assert world.found(text, at) == expected
                assert world.found(text, at) == expected


def test_random_sample_draws_from_visible_rows() -> None:
    """The sample never includes deleted rows, even without another condition, and differs each time."""
    world = World()
    world.step("insert", list(range(50)))
    world.step("flush", None)
    world.step("insert", list(range(50, 100)))
    world.step("delete", [key for key in range(100) if key % 10])
    for text, retained in (("random_sample(0.4)", 4), ("id >= 0 and random_sample(0.6)", 6)):
        samples = [world.found_once(text) for _ in range(20)]
        assert {len(sample) for sample in samples} == {retained}
        assert all(key % 10 == 0 for sample in samples for key in sample)
        assert len({tuple(sample) for sample in samples}) > 1


def test_a_growing_segment_evaluates_only_its_new_rows() -> None:
    world, counts = World(), []
    for keys in ([1, 2, 3, 4], [], [5, 6]):
        if keys:
            world.step("insert", keys)
        with patch.object(masks, "evaluate", wraps=evaluate) as spy:
            assert world.found_once("id % 2 == 0") == [2, 4, 6][: world.growing.row_count // 2]
        counts.append([call.args[1].row_count for call in spy.call_args_list])
    assert counts == [[4], [], [2]]


def test_the_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The entry count is bounded, and releasing a segment removes its entries."""
    monkeypatch.setattr(derived, "ENTRIES_MAX", 15)
    world = World()
    world.step("insert", [1, 2, 3])
    world.step("flush", None)
    segment = world.sealed[0]
    for number in range(20):
        filter_ = parse_filter(f"id > {number}", SCHEMA)
        select(segment, filter_, Visibility(world.end), world.masking)
        assert evaluate(filter_, segment).sum() == sum(key > number for key in (1, 2, 3))
    cache = world.masking.cache
    assert cache.entry_count == 15
    cache.forget(segment.entry.segment_id)
    assert (cache.entry_count, cache.nbytes) == (0, 0)
