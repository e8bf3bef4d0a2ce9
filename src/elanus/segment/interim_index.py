"""Tracks which vector fields of a segment have an interim index, and how many rows it covers.

An interim index covers a prefix of the segment, called its head (`index.scan.interim`). For a growing segment these are
the rows that existed at build time. For a sealed segment it is all rows, until the real index is ready. The rows of a
head are immutable, so it is built concurrently with appends and searches and then published by one assignment. A read
that started with fewer rows than the head covers does not use it. All state here changes only on the event loop.

The head of a small growing segment is SQ8 codes (`index.scan.growing_codes`), which each read extends to its own rows.
So it does with a sparse field's postings (`index.inverted_index.growing_head`), unless a build is extending them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from weakref import WeakValueDictionary

from elanus.index.columns.sparse import SparseVectors
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import VectorIndex
from elanus.index.inverted_index.growing_head import GrowingHead
from elanus.index.inverted_index.sparse_interim import SparseHead, SparseInterim, invert_column, is_worth_postings
from elanus.index.scan.growing_codes import CodeScan, GrowingCodes, can_have_codes, has_outgrown_codes
from elanus.index.scan.interim import InterimIndex, build_head, is_worth_a_head
from elanus.index.scan.two_bit import TwoBitCodes
from elanus.index.vectors import Vectors
from elanus.model.types import Metric

type Head = TwoBitCodes | GrowingCodes | SparseHead


def build_interim_head(
    vectors: Vectors | ScoredVectors,
    metric: Metric,
    params: Mapping[str, object],
    before: Head | None = None,
) -> Head | None:
    """Build the head over these rows. Return None if it would not speed up searches.

    `params` are the parameters of those searches. `before` is the previous head, if any. For a growing sparse
    column, use `build_growing_head`.
    """
    if isinstance(vectors, SparseVectors):
        return invert_column(vectors, metric, params)
    if not isinstance(vectors, Vectors):
        return None
    if _gets_codes(vectors, metric, before):
        return _build_growing_head(vectors, metric, before)
    return build_head(vectors, metric, before if isinstance(before, TwoBitCodes) else None)


def _gets_codes(vectors: Vectors, metric: Metric, head: Head | None) -> bool:
    """Return whether the column is growing, may have SQ8 codes, and has not given them up."""
    if isinstance(head, TwoBitCodes) or (isinstance(head, GrowingCodes) and head.is_too_coarse):
        return False
    return vectors.is_growing and can_have_codes(vectors, metric)


def _build_growing_head(vectors: Vectors, metric: Metric, before: Head | None) -> Head | None:
    """Extend or replace a growing column's SQ8 codes, unless it has become large and two-bit codes suit it."""
    codes = before if isinstance(before, GrowingCodes) and before.metric is metric else None
    is_large = has_outgrown_codes(vectors)
    if is_large and not (codes and codes.is_final) and (two_bit := build_head(vectors, metric)):
        return two_bit
    codes = codes and codes.extended(vectors)
    if codes is None and (codes := GrowingCodes.of(vectors, metric)):
        codes = codes.judge(vectors)
    if codes and codes.is_too_coarse and not is_large and is_worth_a_head(vectors, None, metric):
        return build_head(vectors, metric)
    return codes and replace(codes, is_final=is_large)


class InterimHeads:
    """The heads of one segment, by field."""

    def __init__(self) -> None:
        self._heads: dict[int, Head] = {}
        self._busy: set[int] = set()
        self.stale: set[int] = set()
        """The fields whose SQ8 codes a read could not extend, and which need a build."""
        self._indexes: WeakValueDictionary[tuple[int, int], VectorIndex] = WeakValueDictionary()
        """Those in use, by the ids of their head and vectors. A cached plan is valid only for the same object."""

    def index(self, field_id: int, vectors: Vectors | ScoredVectors) -> VectorIndex | None:
        """Return the interim index for this prefix of the field, if there is one."""
        head = self._heads.get(field_id)
        if isinstance(head, GrowingCodes) and isinstance(vectors, Vectors):
            return None if head.is_too_coarse else self._scan_codes(field_id, head, vectors)
        if isinstance(head, GrowingHead) and isinstance(vectors, SparseVectors):
            if field_id not in self._busy and head.is_quick_to_extend(vectors):
                head = self._heads[field_id] = head.extended(vectors)
            head = head.limited_to(len(vectors))
            if head is not None and head.appended.row_count == len(vectors):
                return head.appended
        if head is None or head.row_count > len(vectors):
            return None
        key = id(head), id(vectors)
        index = self._indexes.get(key)
        if index is None and isinstance(head, SparseHead) and isinstance(vectors, SparseVectors):
            index = self._indexes[key] = SparseInterim(head, vectors)
        elif index is None and isinstance(head, TwoBitCodes) and isinstance(vectors, Vectors):
            index = self._indexes[key] = InterimIndex(head, vectors)
        return index

    def _scan_codes(self, field_id: int, codes: GrowingCodes, vectors: Vectors) -> VectorIndex | None:
        """Return the index of these codes, after extending them to all rows. Return None if that needs a build."""
        if codes.row_count < len(vectors):
            may_extend = field_id not in self.stale and codes.is_quick_to_extend(vectors)
            extended = codes.extended(vectors) if may_extend else None
            if extended is None:
                self.stale.add(field_id)
                return None
            codes = self._heads[field_id] = extended
        key = id(codes.buffer), id(vectors)
        index = self._indexes.get(key)
        if index is None:
            index = self._indexes[key] = CodeScan(codes, vectors)
        return index

    def head(self, field_id: int) -> Head | None:
        """Return the current head, which the next build can extend."""
        return self._heads.get(field_id)

    @property
    def code_bytes(self) -> int:
        """The size of the SQ8 codes. Two-bit codes take a quarter of that, and are not counted."""
        return sum(head.size_bytes for head in self._heads.values() if isinstance(head, GrowingCodes))

    def has(self, field_id: int) -> bool:
        return field_id in self._heads

    def is_settled(self, field_id: int) -> bool:
        """Return whether the field has a head, or needs no new build (one is running, or it would not pay off)."""
        return field_id in self._heads or field_id in self._busy

    def forget(self, field_id: int) -> None:
        """Drop the head once the field has a real index."""
        self._heads.pop(field_id, None)

    def begin(self, field_id: int, vectors: Vectors | ScoredVectors, metric: Metric) -> bool:
        """Return whether the caller should build a head over these rows now.

        If so, the caller must finish with `end`, or with `record_failure`. Until then, other callers get False.
        """
        requested = self.wants(field_id, vectors, metric)
        if requested:
            self._busy.add(field_id)
        return requested

    def wants(self, field_id: int, vectors: Vectors | ScoredVectors, metric: Metric) -> bool:
        """Return what `begin` would return, without starting a build."""
        head = self._heads.get(field_id)
        if field_id in self._busy:
            return False
        if isinstance(vectors, SparseVectors):
            return is_worth_postings(vectors, head if isinstance(head, SparseHead) else None, metric)
        if not isinstance(vectors, Vectors):
            return False
        if not _gets_codes(vectors, metric, head):
            return is_worth_a_head(vectors, head if isinstance(head, TwoBitCodes) else None, metric)
        if not isinstance(head, GrowingCodes) or head.metric is not metric:
            return True
        is_outgrown = has_outgrown_codes(vectors) and not head.is_final
        return is_outgrown or field_id in self.stale or not head.is_quick_to_extend(vectors)

    def record_failure(self, field_id: int) -> None:
        """Record that the build failed, so that another may start."""
        self._busy.discard(field_id)

    def end(self, field_id: int, head: Head | None) -> None:
        """Publish the built head.

        None means that a head does not pay off for this field, and disables further builds.
        """
        self.stale.discard(field_id)
        if head is None:
            self._busy.add(field_id)
            if isinstance(self._heads.get(field_id), GrowingCodes):
                self.forget(field_id)
        else:
            self._busy.discard(field_id)
            self._heads[field_id] = head
