"""Records in a request's profile (EXPLAIN) how a segment was searched.

Each search notes two keys: `way`, a value of `ways.Way`, and the older and coarser `strategy`. A search that falls back
from one method to another lists both, in order. Nothing is recorded unless the request is being profiled.
"""

from __future__ import annotations

from collections.abc import Sized
from typing import Final

from elanus.base.telemetry.profile import Span, open_span
from elanus.index.contract import ExactIndex, RowMask, SearchParams, VectorIndex
from elanus.index.ways import Way

GRAPH: Final = "graph"
IVF: Final = "ivf"
INTERIM: Final = "interim index"
INTERIM_INDEX: Final = "INTERIM"
"""The type name that every temporary (interim) index has. Such an index serves until the real one is built."""
UNVERIFIED_SCAN: Final = "scan until verified"
"""The strategy name that a profile reports for a scan of the quantized vectors in a graph index's file.

Such a scan replaces the graph search until the whole file is fetched and checksummed.
"""
UNVERIFIED_INDEX: Final = "UNVERIFIED_HNSW"
"""The index type that a request's profile reports for a graph index whose file is not yet fully checksummed."""
POSTINGS: Final = "postings"
SCAN: Final = "scan"
SQ8_SCAN: Final = "sq8 scan"
TWO_BIT_SCAN: Final = "two-bit scan"
ONE_BIT_SCAN: Final = "one-bit scan"
THEN: Final = ", then "
"""The separator between the strategies of a search that fell back from one to another."""
_FAMILIES: Final = {
    "HNSW": GRAPH,
    "DISKANN": GRAPH,
    "IVF": IVF,
    "SCANN": IVF,
    "SPARSE": POSTINGS,
    "SIGN_CODES": ONE_BIT_SCAN,
}
"""The search strategy that a profile reports for an index, keyed by a word in the name of the index's type."""
_WAYS: Final = {
    GRAPH: Way.POST_FILTERED_WALK,
    IVF: Way.LISTS,
    POSTINGS: Way.POSTINGS,
    INTERIM: Way.INTERIM_TWO_BIT_SCAN,
    UNVERIFIED_SCAN: Way.UNVERIFIED_SCAN,
    SCAN: Way.BRUTE_FORCE,
    SQ8_SCAN: Way.SQ8_SCAN,
    TWO_BIT_SCAN: Way.TWO_BIT_SCAN,
    ONE_BIT_SCAN: Way.ONE_BIT_SCAN,
}
"""The detailed search method (`Way`) that a profile reports for each strategy, unless the planner names another."""
_QUERY_VALUES: Final = ("radius", "range_filter")
"""The search parameters that a profile omits, because they belong to the query instead of the index."""


def note_index_search(
    index: VectorIndex,
    query_count: int,
    candidates: int,
    params: SearchParams,
    walked: str = "",
    way: Way | None = None,
) -> None:
    """Record in the request's profile that `index` was searched for `candidates` rows per query.

    For a graph search, `walked` names the form of the vectors that were compared, such as SQ8 codes. `way` is the
    search method to report, if it is not the default for the index's type.
    """
    if (span := open_span()) is None:
        return
    if index.index_type == INTERIM_INDEX and isinstance(index, ExactIndex):
        way = Way.POSTINGS
    _note_strategy(span, GRAPH if walked else _strategy_of(index), way)
    numbers = {name: value for name, value in params.items() if type(value) in (int, float)}
    span.note(index=index.index_type, params={name: numbers[name] for name in numbers if name not in _QUERY_VALUES})
    if walked:
        span.note(walked=walked)
    span.count("candidates", query_count * candidates)
    span.count("attempts", 1)


def note_scan(strategy: str, query_count: int, vectors: Sized, mask: RowMask | None, way: Way | None = None) -> None:
    """Record in the request's profile that each query was compared with all rows in `mask` (None: all)."""
    if (span := open_span()) is not None:
        _note_strategy(span, strategy, way)
        span.count("scanned", query_count * (len(vectors) if mask is None else mask.count))


def _strategy_of(index: VectorIndex) -> str:
    if index.index_type == UNVERIFIED_INDEX:
        return UNVERIFIED_SCAN
    if index.index_type == INTERIM_INDEX and not isinstance(index, ExactIndex):
        return INTERIM
    fallback = "exact index" if isinstance(index, ExactIndex) else "index"
    return next((family for word, family in _FAMILIES.items() if word in index.index_type), fallback)


def _note_strategy(span: Span, strategy: str, way: Way | None) -> None:
    """Add a search's `strategy` and detailed method, `way`, to the profile's `span`, unless it lists them already."""
    way = way or _WAYS.get(strategy, Way.OTHER_INDEX)
    for key, name in (("strategy", strategy), ("way", way.value)):
        earlier = span.details.get(key, name).split(THEN)
        span.note(**{key: THEN.join(dict.fromkeys((*earlier, name)))})
