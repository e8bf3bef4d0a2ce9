"""Thresholds under which a few rows take the code paths of many."""

from __future__ import annotations

import random
from typing import Any, Final

import msgspec

from elanus.base.thresholds import VARIABLE, Thresholds

TINY: Final = Thresholds(
    whole_file_bytes_max=0,
    eager_file_bytes_max=0,
    eager_column_bytes_max=0,
    whole_column_bytes_max=0,
    block_rows_max=4,
    key_index_bytes_min=0,
    fence_rows=4,
    row_addressed_bytes_min=16,
    fetched_column_bytes_max=0,
    bundle_members_min=1,
    segment_visit_us=1e9,
    resident_vector_bytes_max=0,
    derived_bytes_max=2000,
    listed_rows_max=1,
    run_rows_min=2,
    sorted_rows_max=8,
    probed_rows_min=0,
    candidates_max=4,
    merged_batches=5,
    linked_rows_min=4,
    interim_walk_cost_factor=0.0,
    gathered_bytes_max=0,
)


def draw_thresholds(rng: random.Random) -> Thresholds:
    """Return thresholds of which each is either tiny or the default."""
    chosen: dict[str, Any] = {name: value for name, value in msgspec.structs.asdict(TINY).items() if rng.random() < 0.5}
    return Thresholds(**chosen)


def as_environment(thresholds: Thresholds) -> dict[str, str]:
    """Return the environment variables that give a runtime these thresholds, also in another process."""
    return {VARIABLE: msgspec.json.encode(thresholds).decode()}
