"""How deep each segment is searched at first: for its likely share of the k hits, instead of for all of them.

The share follows the rows that pass the filter, as if rows were spread over the segments at random. If they are not, as
when they arrive by topic, a segment's frontier (`candidates`) shows that it may hold more, and it is searched again.
"""

from __future__ import annotations

import math
from typing import Final

DEVIATIONS: Final = 3.5
"""A segment is searched for its expected hits plus this many standard deviations."""
DEPTH_MIN: Final = 10
"""A search for fewer rows costs no less."""
DEPTH_SHARE_MAX: Final = 2 / 3
"""A depth above this share of k saves too little to risk a second search."""
SHARED_K_MIN: Final = math.ceil(DEPTH_MIN / DEPTH_SHARE_MAX)


def choose_depth(k: int, share: float) -> int:
    """Return for how many rows to search a segment that has this share of all passing rows."""
    expected = k * share
    depth = max(DEPTH_MIN, math.ceil(expected + DEVIATIONS * math.sqrt(expected * (1 - share))))
    return depth if depth <= DEPTH_SHARE_MAX * k else k
