"""Which vector fields of a segment have an interim index, and over how many of its first rows.

The index covers the segment's first rows, its head (`index.interim`): those that a growing segment had when it was
built, or all of a sealed one, which has it until its own index is there. It is built while rows are added and searched,
since the rows of a head never change, and then put in place by one assignment. A read that began when the segment had
fewer rows than the head does without it. All this changes on the event loop only.
"""

from __future__ import annotations

from collections.abc import Mapping

from elanus.index.columns.sparse import SparseVectors
from elanus.index.columns.whole_query_scan import ScoredVectors
from elanus.index.contract import VectorIndex
from elanus.index.inverted_index.sparse_index import PostingsIndex
from elanus.index.inverted_index.sparse_interim import SparseInterim, build_postings, is_worth_postings
from elanus.index.scan.interim import InterimIndex, build_head, is_worth_a_head
from elanus.index.scan.two_bit import CoarseCodes
from elanus.index.vectors import Vectors
from elanus.model.types import Metric


def built_head(
    vectors: Vectors | ScoredVectors,
    metric: Metric,
    params: Mapping[str, object],
    before: CoarseCodes | PostingsIndex | None = None,
) -> CoarseCodes | PostingsIndex | None:
    """The head over these rows; None where searches would not gain by one. `params` are those of such searches,
    `before` is the head over the first rows, where there is one."""
    if isinstance(vectors, SparseVectors):
        return build_postings(vectors, metric, params)
    if isinstance(vectors, Vectors):
        return build_head(vectors, metric, before if isinstance(before, CoarseCodes) else None)
    return None


class InterimHeads:
    """The heads of one segment, by field."""

    def __init__(self) -> None:
        self._heads: dict[int, CoarseCodes | PostingsIndex] = {}
        self._busy: set[int] = set()

    def index(self, field_id: int, vectors: Vectors | ScoredVectors) -> VectorIndex | None:
        """The index of these first rows of the field, where there is one."""
        head = self._heads.get(field_id)
        if head is None or head.row_count > len(vectors):
            return None
        if isinstance(head, PostingsIndex):
            return SparseInterim(head, vectors) if isinstance(vectors, SparseVectors) else None
        return InterimIndex(head, vectors) if isinstance(vectors, Vectors) else None

    def head(self, field_id: int) -> CoarseCodes | PostingsIndex | None:
        """The one there is, for the next to build upon."""
        return self._heads.get(field_id)

    def has(self, field_id: int) -> bool:
        """Whether there is one."""
        return field_id in self._heads

    def is_settled(self, field_id: int) -> bool:
        """Whether there is one, or is none because codes do not pay."""
        return field_id in self._heads or field_id in self._busy

    def forget(self, field_id: int) -> None:
        """The field has an index of its own."""
        self._heads.pop(field_id, None)

    def begin(self, field_id: int, vectors: Vectors | ScoredVectors, metric: Metric) -> bool:
        """Whether a head over these rows should be built now. The caller must build it and call `end`; until then,
        other callers get False. After an error, `give_up`."""
        wanted = self.wants(field_id, vectors, metric)
        if wanted:
            self._busy.add(field_id)
        return wanted

    def wants(self, field_id: int, vectors: Vectors | ScoredVectors, metric: Metric) -> bool:
        """What `begin` would say, for those who build none."""
        head = self._heads.get(field_id)
        if field_id in self._busy:
            return False
        if isinstance(vectors, SparseVectors):
            return is_worth_postings(vectors, head if isinstance(head, PostingsIndex) else None, metric)
        if isinstance(vectors, Vectors):
            return is_worth_a_head(vectors, None if isinstance(head, PostingsIndex) else head, metric)
        return False

    def give_up(self, field_id: int) -> None:
        """The build that was begun has failed; another one may be begun."""
        self._busy.discard(field_id)

    def end(self, field_id: int, head: CoarseCodes | PostingsIndex | None) -> None:
        """Put the head that was built in place. None: codes do not pay for this field, and no other build is begun."""
        if head is None:
            self._busy.add(field_id)
        else:
            self._busy.discard(field_id)
            self._heads[field_id] = head
