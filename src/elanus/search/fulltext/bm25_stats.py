"""Searches of texts, before they can be scored: what their terms are worth.

That depends on all texts of the collection, whatever the search's filter and partitions. So everywhere where some of
them are it is first asked how many texts there are and how many hold each term, and then searched at the very moment of
that answer, with the weights that follow from all answers. Scores are the same on one shard as on many, and right after
every write.

Whoever is asked and has all texts does both in one call: `ShardRead.corpus` says that the queries are still counts.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec
import numpy as np

from elanus.base.chunked_numpy import distinct
from elanus.base.errors import check
from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import INLINE_US_MAX, run_weighed
from elanus.index.columns.sparse import PADDING, Dimensions, SparseVectors
from elanus.index.contract import RowMask
from elanus.index.inverted_index.bm25 import MEAN_LENGTH, term_weights
from elanus.index.inverted_index.term_statistics import statistics_cost_us, term_statistics
from elanus.model.reads import Corpus, Found, ShardRead, TermQuestion, TermStatistics, VectorQuery
from elanus.model.types import ConsistencyLevel, Metric
from elanus.segment.reader import SegmentReader

COUNTING_US: Final = 15.0
"""What a segment costs whose statistics are at hand."""


def counted_at_once(
    readers: Sequence[SegmentReader], asked: TermQuestion, masks: Sequence[RowMask | None]
) -> Sequence[TermStatistics] | None:
    """Of the rows of each segment that its mask keeps; None where that is too much for the event loop."""
    columns = [(one.index(asked.field_id), _texts_of(one, asked.field_id)) for one in readers]
    costs = (COUNTING_US + statistics_cost_us(*one, mask) for one, mask in zip(columns, masks, strict=True))
    if sum(costs) > INLINE_US_MAX:
        return None
    return [term_statistics(*one, asked.terms, mask) for one, mask in zip(columns, masks, strict=True)]


async def counted_terms(
    compute: Compute, reader: SegmentReader, asked: TermQuestion, mask: RowMask | None
) -> TermStatistics:
    """Of the rows of one segment that the mask keeps."""
    texts, index = _texts_of(reader, asked.field_id), reader.index(asked.field_id)
    cost_us = statistics_cost_us(index, texts, mask)
    return await run_weighed(compute, cost_us, term_statistics, index, texts, asked.terms, mask)


def _texts_of(reader: SegmentReader, field_id: int) -> SparseVectors:
    texts = reader.vectors(field_id)
    check(isinstance(texts, SparseVectors), f"field {field_id} holds no terms")
    assert isinstance(texts, SparseVectors)
    return texts


def summed(parts: Sequence[TermStatistics], asked: TermQuestion) -> TermStatistics:
    """Of all parts together."""
    if len(parts) == 1:
        return parts[0]
    return TermStatistics(
        sum(part.row_count for part in parts),
        sum(part.token_count for part in parts),
        np.asarray(sum((part.holder_counts for part in parts), np.zeros(len(asked.terms), np.int64))),
    )


def merged_terms(parts: Sequence[Found], asked: TermQuestion) -> Found:
    """Several answers to the question as one; at least one."""
    newest = max(parts, key=lambda part: part.read_timestamp)
    return msgspec.structs.replace(newest, terms=summed([part.terms for part in parts if part.terms], asked))


def is_of_texts(read: ShardRead) -> bool:
    """Whether the search's queries are counts of terms."""
    return read.vector is not None and read.vector.metric == Metric.BM25


def question_of(read: ShardRead, corpus: Corpus) -> ShardRead:
    """What is asked about the terms of the search."""
    assert read.vector is not None
    return msgspec.structs.replace(
        read,
        vector=None,
        corpus=None,
        terms=TermQuestion(read.vector.field_id, _terms_of(read.vector)),
        partition_ids=corpus.partition_ids,
        filter="",
        templates={},
        limit=-1,
        output_field_ids=(),
        ignore_growing=False,
    )


def weighed(read: ShardRead, question: ShardRead, answers: Sequence[Found]) -> ShardRead:
    """The search with what its terms are worth in place of their counts."""
    assert read.vector is not None
    assert question.terms is not None
    asked, queries = question.terms, read.vector.queries.copy()
    whole = summed([answer.terms for answer in answers if answer.terms], asked)
    pairs = queries.reshape(-1, 2)
    counts = np.ascontiguousarray(pairs[:, 1]).view(np.float32)
    holders = whole.holder_counts
    if len(queries) > 1:
        # What pads a query has count 0, and so is worth nothing whatever it finds here.
        holders = holders.take(np.searchsorted(asked.terms, pairs[:, 0]), mode="clip")
    pairs[:, 1] = term_weights(counts, holders, whole.row_count).view(np.uint32)
    mean_length = whole.token_count / whole.row_count if whole.token_count else 1.0
    vector = msgspec.structs.replace(
        read.vector, queries=queries, params={**read.vector.params, MEAN_LENGTH: mean_length}
    )
    return msgspec.structs.replace(read, vector=vector, corpus=None)


async def weighed_alone(read: ShardRead, ask: Callable[[ShardRead], Awaitable[Found]]) -> ShardRead:
    """The same by whoever has the whole corpus; `ask` answers the question."""
    assert read.corpus is not None
    question = question_of(read, read.corpus)
    return weighed(read, question, [await ask(question)])


def _terms_of(vector: VectorQuery) -> Dimensions:
    """All different terms of the queries, ascending, as they already are in each of them."""
    terms = vector.queries.reshape(-1, 2)[:, 0]
    return np.array(terms) if len(vector.queries) == 1 else distinct(terms[terms != PADDING])


def at_moment(read: ShardRead, timestamp: int) -> ShardRead:
    """The read at that moment, of which it is known that nothing is missing."""
    return msgspec.structs.replace(
        read, level=ConsistencyLevel.CUSTOMIZED, guarantee_timestamp=timestamp, at_timestamp=timestamp
    )
