"""Key ranges and Bloom filters never rule out a segment that has a key, and rule out nearly all others."""

from __future__ import annotations

import random
import uuid
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from elanus.model.channel import ORIGIN
from elanus.model.segment import RANGE_CHARACTERS_MAX, FileRef, SegmentEntry, ValueRange
from elanus.search.key_pruning import KeyFilters, SegmentKeys
from elanus.segment.key_filter import build_filter, probe_of, probes_of

SEGMENTS, ROWS = 100, 200
MAKERS = {
    "ordered": lambda rng, number: number - 5000,
    "interleaved": lambda rng, number: number % ROWS * SEGMENTS + number // ROWS,
    "random": lambda rng, number: rng.getrandbits(64) - (1 << 63),
    "uuid": lambda rng, number: str(uuid.UUID(int=rng.getrandbits(128))),
    "long": lambda rng, number: "é" * 70 + str(number),
}


def values_of(keys: list[Any]) -> Any:
    return pa.array(keys, pa.large_string()) if isinstance(keys[0], str) else np.array(keys, np.int64)


def entry_of(number: int, keys: list[Any]) -> SegmentEntry:
    ends = [end[:RANGE_CHARACTERS_MAX] if isinstance(end, str) else end for end in (min(keys), max(keys))]
    ranges = {} if number == 7 else {100: ValueRange(ends[0], ends[1], False)}  # 7 is of an early release.
    return SegmentEntry(number, 1, len(keys), 0, ORIGIN, 1, 1, FileRef("", 0, 0), ranges=ranges)


@pytest.mark.parametrize("kind", MAKERS)
def test_a_key_is_looked_up_in_few_segments(kind: str) -> None:
    rng = random.Random(3)
    held = [[MAKERS[kind](rng, one * ROWS + row) for row in range(ROWS)] for one in range(SEGMENTS)]
    filters = KeyFilters()
    keys = SegmentKeys([entry_of(*pair) for pair in enumerate(held)], 100, filters)

    def visited(count: int) -> int:
        homes = rng.choices(range(SEGMENTS), k=count)
        needed = keys.needed(values_of([rng.choice(held[home]) for home in homes]))
        assert needed is not None and {entry.segment_id for entry in needed} >= set(homes)
        return len(needed)

    for _ in range(30):
        visited(rng.choice((1, 20)))
    assert bool(filters.missing) == (kind != "ordered")
    for number in filters.missing:
        filters.add(number, build_filter(values_of(held[number])))
    assert sum(visited(1) for _ in range(200)) <= 2 * 200
    assert sum(visited(10) for _ in range(20)) <= 2 * 200
    assert keys.needed(values_of(held[0] + held[1])) is None
    filters.retain(range(10))
    assert not filters.spans and visited(1)


def test_the_hash_is_that_of_stored_filters() -> None:
    for keys, expected in (
        ([-1, 1 << 40], [(0x1F9B169D, 0x80800000000414), (0x7ECDC648, 0x8002800003100)]),
        (["é"], [(0x83B19793, 0x1400000040404010)]),
    ):
        probes = list(zip(*(one.tolist() for one in probes_of(values_of(keys))), strict=True))
        assert probes == list(map(probe_of, keys)) == expected
