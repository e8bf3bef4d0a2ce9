"""Collection-wide BM25 statistics, which a full-text search needs before it can score.

Term weights depend on all documents of the collection, regardless of the search's filter and partitions. So a search
has two phases. First, every shard reports its document count and each term's document frequency. Then each shard is
searched at the read timestamp of its report, with weights computed from all reports. Scores therefore do not depend on
the number of shards, and are exact after every write.

A process that has the whole corpus does both phases in one plan: `ShardRead.corpus` signals that the queries still
hold term counts.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import msgspec
import numpy as np

from elanus.base.chunked_numpy import distinct
from elanus.base.errors import check
from elanus.index.columns.sparse import PADDING, Dimensions, SparseVectors
from elanus.index.contract import RowMask
from elanus.index.inverted_index.bm25 import MEAN_LENGTH, term_weights
from elanus.index.inverted_index.term_statistics import statistics_cost_us, term_statistics
from elanus.index.post_filter import as_planning
from elanus.model.reads import Corpus, QueryResult, ShardRead, TermStatistics, TermStatisticsRequest, VectorQuery
from elanus.model.types import ConsistencyLevel, Metric
from elanus.search.plan.drivers import Step
from elanus.segment.reader import SegmentReader, Visibility
from elanus.segment.sealed import SealedSegment

COUNTING_US: Final = 15.0
"""The fixed cost of getting one segment's BM25 statistics if they are already computed, in microseconds."""
TERM_US: Final = 3.0
"""The cost of looking up one term's document frequency in one segment, in microseconds."""


def plan_term_count(reader: SegmentReader, request: TermStatisticsRequest, mask: RowMask | None) -> Step:
    """Return (estimated microseconds, function) for counting a segment's BM25 statistics over the rows in `mask`."""
    index = reader.index(request.field_id)
    texts = as_planning(index).unread_vectors
    if texts is None:
        texts = _texts_of(reader, request.field_id)
    cost_us = COUNTING_US + TERM_US * len(request.terms) + statistics_cost_us(index, texts, mask, request.terms)
    return cost_us, partial(term_statistics, index, texts, request.terms, mask)


def may_lack_terms(reader: SegmentReader, field_id: int) -> bool:
    """Return whether a BM25 function's output field may be null in some rows, without reading the field."""
    if not isinstance(reader, SealedSegment):
        return True
    return reader.entry.lacks_output(field_id) or field_id in reader.entry.skipped


def _texts_of(reader: SegmentReader, field_id: int) -> SparseVectors:
    texts = reader.vectors(field_id)
    check(isinstance(texts, SparseVectors), f"field {field_id} holds no terms")
    assert isinstance(texts, SparseVectors)
    return texts


def sum_statistics(parts: Sequence[TermStatistics], request: TermStatisticsRequest) -> TermStatistics:
    """Sum the statistics of several segments or shards."""
    if len(parts) == 1:
        return parts[0]
    return TermStatistics(
        sum(part.row_count for part in parts),
        sum(part.token_count for part in parts),
        np.asarray(sum((part.holder_counts for part in parts), np.zeros(len(request.terms), np.int64))),
    )


def merged_terms(parts: Sequence[QueryResult], request: TermStatisticsRequest) -> QueryResult:
    """Merge one or more query results that hold BM25 statistics, by summing the statistics."""
    newest = max(parts, key=lambda part: part.read_timestamp)
    return msgspec.structs.replace(newest, terms=sum_statistics([part.terms for part in parts if part.terms], request))


def is_bm25_search(read: ShardRead) -> bool:
    """Return whether the read is a BM25 search, whose query vectors are term counts."""
    return read.vector is not None and read.vector.metric == Metric.BM25


def statistics_read(read: ShardRead, corpus: Corpus) -> ShardRead:
    """Return the read that collects the statistics of the search's terms."""
    assert read.vector is not None
    return msgspec.structs.replace(
        read,
        vector=None,
        corpus=None,
        terms=TermStatisticsRequest(read.vector.field_id, _terms_of(read.vector)),
        partition_ids=corpus.partition_ids,
        filter="",
        templates={},
        limit=-1,
        output_field_ids=(),
        ignore_growing=False,
    )


def corpus_visibility(visibility: Visibility, corpus: Corpus) -> Visibility:
    """Return a copy of `visibility` that covers all partitions over which BM25 statistics are computed (`corpus`)."""
    is_same = visibility.partition_ids == corpus.partition_ids
    return visibility if is_same else replace(visibility, partition_ids=corpus.partition_ids)


def apply_idf(read: ShardRead, question: ShardRead, responses: Sequence[QueryResult]) -> ShardRead:
    """Return the BM25 search `read` with IDF weights in place of the term counts of its queries.

    `question` is the read that collected the term statistics, and `responses` are its results.
    """
    assert read.vector is not None
    assert question.terms is not None
    terms = question.terms
    queries = read.vector.queries.copy()
    totals = sum_statistics([statistics.terms for statistics in responses if statistics.terms], terms)
    pairs = queries.reshape(-1, 2)
    counts = np.ascontiguousarray(pairs[:, 1]).view(np.float32)
    document_counts = totals.holder_counts
    if len(queries) > 1:
        # Padding has count 0, so its weight is 0 whichever frequency it picks up here.
        document_counts = document_counts.take(np.searchsorted(terms.terms, pairs[:, 0]), mode="clip")
    pairs[:, 1] = term_weights(counts, document_counts, totals.row_count).view(np.uint32)
    mean_length = totals.token_count / totals.row_count if totals.token_count else 1.0
    vector = msgspec.structs.replace(
        read.vector, queries=queries, params={**read.vector.params, MEAN_LENGTH: mean_length}
    )
    return msgspec.structs.replace(read, vector=vector, corpus=None)


async def apply_local_idf(
    read: ShardRead, fetch_statistics: Callable[[ShardRead], Awaitable[QueryResult]]
) -> ShardRead:
    """Return a copy of the BM25 search `read` whose query terms are weighted by inverse document frequency (IDF).

    The document frequencies come from one call of `fetch_statistics`, so this node must hold all of the documents.
    """
    assert read.corpus is not None
    question = statistics_read(read, read.corpus)
    return apply_idf(read, question, [await fetch_statistics(question)])


def _terms_of(vector: VectorQuery) -> Dimensions:
    """Return the distinct terms of all queries in ascending order. Each query is already sorted."""
    terms = vector.queries.reshape(-1, 2)[:, 0]
    return np.array(terms) if len(vector.queries) == 1 else distinct(terms[terms != PADDING])


def pin_read_timestamp(read: ShardRead, timestamp: int) -> ShardRead:
    """Return a copy of `read` that sees the data as of `timestamp`. The shard must have all writes up to that time."""
    return msgspec.structs.replace(
        read, level=ConsistencyLevel.CUSTOMIZED, guarantee_timestamp=timestamp, at_timestamp=timestamp
    )
