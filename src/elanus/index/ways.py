"""The states that a segment's vector field can be in, and the ways in which it is searched.

Each state has one planner (see `states`), which chooses among that state's ways by cost. Every state allows brute
force. Each way has the same name in the code, in EXPLAIN's `way` and in the table of `internals/indexes.md`.
"""

from __future__ import annotations

from enum import StrEnum, auto
from typing import NamedTuple


class SegmentState(StrEnum):
    """What a search can use for one vector field of a segment."""

    UNINDEXED = auto()
    """The field has no index, not even a temporary (interim) one."""
    GROWING = auto()
    """Searches use an interim index, because the segment is growing or its index is not built yet."""
    UNVERIFIED = auto()
    """The graph is built, but its file is not yet verified or fetched."""
    KERNEL_NOT_READY = auto()
    """Elanus's own graph search code is not compiled yet, or the vectors that it would read are not yet checksummed."""
    IN_MEMORY = auto()
    """Elanus's own graph search can read any part of the graph index and of the vectors directly."""
    BEYOND_MEMORY = auto()
    """The graph's links and codes are in memory, but the raw vectors may be on disk or in the object store."""
    OTHER_INDEX = auto()
    """The field's index is one that Elanus's own graph search cannot use, such as IVF. It plans its own searches."""


class Way(StrEnum):
    """How a search finds the nearest rows of one segment."""

    BRUTE_FORCE = auto()
    INTERIM_SQ8_SCAN = auto()
    INTERIM_TWO_BIT_SCAN = auto()
    INTERIM_WALK = auto()
    UNVERIFIED_SCAN = auto()
    POST_FILTERED_WALK = auto()
    SQ8_WALK = auto()
    VECTOR_WALK = auto()
    SQ8_SCAN = auto()
    TWO_BIT_WALK = auto()
    TWO_BIT_SCAN = auto()
    SQ8_ESTIMATES = auto()
    LISTS = auto()
    POSTINGS = auto()
    ONE_BIT_SCAN = auto()
    OTHER_INDEX = auto()


class KernelWays(NamedTuple):
    """The search methods that EXPLAIN reports for Elanus's own graph kernel, in one `SegmentState`.

    `walk` is reported if the kernel searches the graph, and `scan` if it compares the query with every passing row.
    """

    walk: Way
    scan: Way
