"""Cache misses: how code that reads a file says which bytes it lacks, without waiting for them.

The reader raises `CacheMissError`. Its caller on the event loop fetches what the error names, and repeats the call.
Each repetition costs a round trip to the object store, so a reader names all ranges that it knows before it uses one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from elanus.base.errors import Action, ElanusError


class CacheMissError(ElanusError):
    """Data is not in the cache. `blocks` has the absent blocks by file; a file that is not open has none."""

    code = 2
    action = Action.RETRY

    def __init__(self, message: str = "data is not cached", blocks: dict[Any, set[int]] | None = None) -> None:
        super().__init__(message)
        self.blocks = blocks or {}

    def add(self, other: CacheMissError) -> None:
        """Also name what `other` names."""
        for file, blocks in other.blocks.items():
            self.blocks.setdefault(file, set()).update(blocks)


class FetchSize(NamedTuple):
    """What a read needs from the object store."""

    request_count: int = 0
    size_bytes: int = 0


class FileBlocks(Protocol):
    """Guards a mapped file, whose bytes may be used only after they were verified. Threads may share it."""

    def verify(self, start: int, stop: int) -> None:
        """Raise CacheMissError if some of the bytes [start, stop) are absent, and CorruptedError if damaged."""
        ...

    def verify_ranges(self, starts: npt.NDArray[np.int64], stops: npt.NDArray[np.int64]) -> None:
        """Like `verify` for many ranges. One error names all absent blocks."""
        ...

    def is_verified(self, start: int, stop: int) -> bool:
        """Return whether `verify` has nothing to do. Once true, it stays true."""
        ...

    def absent_bytes(self, start: int, stop: int) -> int:
        """Return about how many bytes must be fetched before `verify` succeeds."""
        ...

    def offset_of(self, array: npt.NDArray[Any]) -> int:
        """Return where in the file a view of it starts."""
        ...


def map_gathering_misses[T, R](function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Return the result for each item. After a miss, try the other items too, and raise one error for all."""
    results = []
    misses = None
    for item in items:
        try:
            results.append(function(item))
        except CacheMissError as miss:
            misses = misses or CacheMissError()
            misses.add(miss)
    if misses is not None:
        raise CacheMissError(blocks=misses.blocks)
    return results
