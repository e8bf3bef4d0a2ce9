"""Which file leaves a full disk. A plain function, so that its rules can be tried without files.

1. What nobody has asked for in a long time goes first, the longest unused before all.
2. Otherwise the collection that has most gives something up, so that a large one never pushes out the small ones.
3. Of its files, one that is asked for much less than the file that came last; where there is none, the last comer
   itself. A search passes all segments of a collection, one after the other: if they do not all fit, and the longest
   unused one went, each would be gone when its turn comes again. So most stay, and the rest take turns in one place.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final, Protocol, TypeVar

IDLE_S: Final = 600.0
HALF_LIFE_S: Final = 600.0
"""After this time a use counts half."""
COLDER_TIMES: Final = 4.0
"""So many times more often the last comer is used than a file that makes way for it. Files that are always used
together differ by less, whenever they are compared."""


class Usage:
    """How often something is used, recent uses before old ones. Remembered of what is away, too."""

    __slots__ = ("_count", "last_s")

    def __init__(self, now_s: float) -> None:
        self._count = 0.0
        self.last_s = now_s

    def note(self, now_s: float, uses: int = 1) -> None:
        """It is used now; 0: only brought, for what may come."""
        self._count = self.count(now_s) + uses
        self.last_s = now_s

    def count(self, now_s: float) -> float:
        """Uses, older ones counted in part."""
        return self._count * math.exp2((self.last_s - now_s) / HALF_LIFE_S)


class Tenant(Protocol):
    """A file that takes room."""

    @property
    def collection_id(self) -> int: ...
    @property
    def size_bytes(self) -> int: ...
    @property
    def usage(self) -> Usage: ...


T = TypeVar("T", bound=Tenant)


def next_to_leave(tenants: Sequence[T], may_leave: Callable[[T], bool], now_s: float) -> T | None:
    """See the module's head. `tenants` stand in the order in which they came; None where nobody may leave."""
    free = [one for one in tenants if may_leave(one)]
    if not free:
        return None
    forgotten = min(free, key=lambda one: one.usage.last_s)
    if now_s - forgotten.usage.last_s > IDLE_S:
        return forgotten
    held: Counter[int] = Counter()
    for one in tenants:
        held[one.collection_id] += one.size_bytes
    most = max((held[one.collection_id], one.collection_id) for one in free)[1]
    own = [one for one in free if one.collection_id == most]
    coldest, last = min(own, key=lambda one: one.usage.count(now_s)), own[-1]
    return coldest if COLDER_TIMES * coldest.usage.count(now_s) < last.usage.count(now_s) else last
