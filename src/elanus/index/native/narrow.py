"""The scan of float16, bfloat16 and int8 vectors. `index.scan.brute_force` widens them for faiss without the kernel."""

from __future__ import annotations

from typing import Final

from elanus.base.native.language import Array, data_of, entry, float32s, int64s
from elanus.index.native.primitives import float_score, prefetch
from elanus.index.native.structs import LINE_BYTES

AHEAD_BYTES: Final = 4096
"""About how far the scan prefetches. The processor's own prefetching stops at the end of each page."""


@entry
def scan_narrow(
    values: Array,
    encoding: int,
    row_bytes: int,
    rows: Array,
    row_count: int,
    query: Array,
    dimension: int,
    is_distance: int,
    scores: Array,
) -> int:
    """Write the inner product or squared distance of a float32 query with each of `rows` to `scores` (float32)."""
    numbers, results = int64s(data_of(rows)), float32s(data_of(scores))
    first, floats = data_of(values), data_of(query)
    lead = AHEAD_BYTES // row_bytes + 1
    for at in range(row_count):
        ahead = first + numbers[min(at + lead, row_count - 1)] * row_bytes
        for offset in range(0, row_bytes, LINE_BYTES):
            prefetch(ahead + offset)
        results[at] = float_score(first + numbers[at] * row_bytes, encoding, floats, dimension, is_distance)
    return 0
