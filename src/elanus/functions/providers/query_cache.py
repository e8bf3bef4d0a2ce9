"""Vectors of texts that were searched for lately.

They save calls, and more: some models give the same text another vector each time, by a little, and the pages of an
iterator must be cuts of one ranking.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

from elanus.base.limits import MIB
from elanus.functions.providers.responses import Vectors

KEPT_BYTES_MAX: Final = 32 * MIB
_OVERHEAD_BYTES: Final = 400


class KeptQueries:
    """By whatever tells them apart, those not asked for longest out first."""

    def __init__(self, bytes_max: int = KEPT_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._kept: OrderedDict[Hashable, tuple[Vectors, int]] = OrderedDict()

    def find(self, key: Hashable) -> Vectors | None:
        """The vector, if it is kept."""
        if key not in self._kept:
            return None
        self._kept.move_to_end(key)
        return self._kept[key][0]

    def keep(self, key: Hashable, vector: Vectors, text: str) -> None:
        """From now on, unless it is kept already."""
        if key in self._kept:
            return
        size = vector.nbytes + len(text) + _OVERHEAD_BYTES
        self._kept[key] = vector.copy(), size  # not a row that holds the whole array
        self._bytes += size
        while self._bytes > self._bytes_max:
            self._bytes -= self._kept.popitem(last=False)[1][1]
