"""The short range of automatic keys, whose numbers are exact in JavaScript and in JSON parsers like its own.

One counter serves all collections of a store that use the range. It starts a little below the clock's milliseconds
times 1,024. Collections of earlier releases go on drawing their keys from the ids, which lie far above 2**53.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.model.columns import Column

KEYS_PER_MS: Final = 1024
FIRST_KEY_MIN: Final = 10**12
"""No counter starts lower, even if the clock says 1970. Users' own keys mostly lie below."""
KEYS_END: Final = 2**53
YEAR_MS: Final = 365 * 24 * 3600 * 1000
_DRAWABLE_TEXT: Final = r"^[1-9][0-9]{12,15}$"
"""A VARCHAR key that the counter could yield."""


def key_at_time(time_ms: int) -> int:
    """Return where a counter starts that is created at this time."""
    return max(FIRST_KEY_MIN, time_ms * KEYS_PER_MS)


def highest_near_key(keys: Column, now_ms: int) -> int:
    """Return the highest of these keys that the counter must be moved past, or 0 if there is none.

    Keys that lie a year of the clock ahead, or more, do not count. One of them could use up the range.
    """
    numbers = keys.values
    if not isinstance(numbers, np.ndarray):
        texts = numbers.filter(pc.match_substring_regex(numbers, _DRAWABLE_TEXT))
        numbers = np.asarray(texts.cast(pa.int64()))
    return int(numbers[numbers < key_at_time(now_ms + YEAR_MS)].max(initial=0))
