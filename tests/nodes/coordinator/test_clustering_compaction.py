"""Clustering compaction converges quickly, rewrites little, and lets filters prune most segments."""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt
import pytest

from elanus.model.channel import ORIGIN
from elanus.model.segment import FileRef, Manifest, SegmentEntry, ValueRange
from elanus.nodes.coordinator.jobs.compaction.clustering import (
    GROUP_SEGMENTS_MAX,
    PASSES_MAX,
    Order,
    overlapping_segments,
    plan_pass,
)

FIELD_ID = 100
ROWS = 500
Part = npt.NDArray[Any]
"""The sorted values of a segment."""


def entry(number: int, values: Part, clustered_by: int = 0) -> SegmentEntry:
    known = {FIELD_ID: ValueRange(values[0].item(), values[-1].item(), False)}
    scalars, vectors = FileRef("", len(values), 0), {101: FileRef("", 9 * len(values), 0)}
    return SegmentEntry(
        number, 1, len(values), 1, ORIGIN, 0, 1, scalars, vectors, ranges=known, clustered_by=clustered_by
    )


class Store:
    """A model of segments, repartitioned the way data nodes do it."""

    def __init__(self, parts: list[Part]) -> None:
        self.parts = dict(enumerate(np.sort(part) for part in parts))
        segments = tuple(entry(number, part) for number, part in self.parts.items())
        self.manifest = Manifest("v", 1, 1, "", 1, segments=segments)
        self.rewritten = 0
        self.indexed: set[int] = set()
        self.indexed_in_vain = 0

    def cluster(self) -> int:
        """Run all passes and return their number."""
        for passes in range(PASSES_MAX):
            plans = plan_pass(self.manifest, Order(FIELD_ID), 10 * ROWS)
            if not plans:
                return passes
            for group in plans:
                assert len(group) <= GROUP_SEGMENTS_MAX
                self.rewritten += len(group)
                self.deal_out(group)
        return PASSES_MAX

    def deal_out(self, group: tuple[SegmentEntry, ...]) -> None:
        names = [one.segment_id for one in group]
        values = np.sort(np.concatenate([self.parts.pop(name) for name in names]))
        made = []
        for share in np.array_split(values, -(-len(values) // ROWS)):
            number = max([*self.parts, *names]) + 1
            self.parts[number] = share
            made.append(entry(number, share, FIELD_ID))
        retained = [one for one in self.manifest.segments if one.segment_id not in names]
        self.indexed_in_vain += len(self.indexed.intersection(names))
        self.indexed |= {one.segment_id for one in made} - overlapping_segments(made, retained, Order(FIELD_ID))
        self.manifest = msgspec.structs.replace(self.manifest, segments=(*retained, *made))

    def opened(self, share: float) -> float:
        """Return the average fraction of segments that a range covering `share` of the rows touches."""
        values = np.sort(np.concatenate(list(self.parts.values())))
        width = int(share * len(values))
        starts = np.linspace(0, len(values) - width - 1, 200).astype(int)
        lowest, highest = (np.array([part[end] for part in self.parts.values()]) for end in (0, -1))
        meets = (lowest <= values[starts + width][:, None]) & (highest >= values[starts][:, None])
        return float(meets.mean())


@pytest.mark.parametrize(("count", "passes"), [(1, 1), (8, 1), (40, 5), (64, 5), (400, 8)])
def test_a_filter_opens_few_segments(count: int, passes: int) -> None:
    rng = np.random.default_rng(count)
    store = Store([rng.normal(size=ROWS) for _ in range(count)])
    assert store.cluster() <= passes
    assert store.opened(0.01) <= max(0.035, 1.1 / count)
    assert store.rewritten <= 5 * count
    assert store.indexed_in_vain <= 0.1 * count


def test_nearly_sorted_values_are_rewritten_once() -> None:
    rng = np.random.default_rng(1)
    store = Store([number + 1.5 * rng.random(ROWS) for number in range(64)])
    assert store.cluster() <= 3
    assert store.opened(0.01) <= 0.035 and store.rewritten <= 100


def test_new_segment_causes_few_rewrites() -> None:
    rng = np.random.default_rng(2)
    store = Store([rng.integers(0, 10_000, ROWS) for _ in range(64)])
    store.cluster()
    before, store.rewritten = len(store.parts), 0
    store.parts[10_000] = np.sort(rng.integers(3000, 3100, ROWS))
    added = entry(10_000, store.parts[10_000])
    store.manifest = msgspec.structs.replace(store.manifest, segments=(*store.manifest.segments, added))
    store.cluster()
    assert len(store.parts) == before + 1 and store.rewritten <= 2 * GROUP_SEGMENTS_MAX


def test_converges_when_one_value_spans_many_segments() -> None:
    store = Store([np.full(ROWS, number % 2) for number in range(40)])
    assert store.cluster() <= 3
