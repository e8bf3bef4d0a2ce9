"""The scan of 1-bit codes for MAX_SIM. `index.sign_codes` describes the arrays, and has the NumPy fallback."""

from __future__ import annotations

from elanus.base.native.language import Array, data_of, entry, float32s, int64s
from elanus.index.native.primitives import estimate_max_sim


@entry
def add_max_sim_estimates(
    table: Array,
    factors: Array,
    signs: Array,
    width: int,
    terms: Array,
    bounds: Array,
    rows: Array,
    row_count: int,
    sums: Array,
) -> int:
    """Add to `sums` (float32) what one `table` of query vectors contributes to each of `rows`, none of them empty."""
    ends, numbers, totals = int64s(data_of(bounds)), int64s(data_of(rows)), float32s(data_of(sums))
    products, lanes, codes, pairs = data_of(table), data_of(factors), data_of(signs), data_of(terms)
    for at in range(row_count):
        first, stop = ends[numbers[at]], ends[numbers[at] + 1]
        totals[at] += estimate_max_sim(products, lanes, codes + width * first, width, pairs + 8 * first, stop - first)
    return 0
