"""Boosts a search's hits. Only a segment can evaluate the filters, so the nodes compute each hit's factor.

A single search sends the factors along with its unboosted candidates, and the proxy applies them. So its answer does
not depend on segments or shards. A search of a hybrid search applies them to the top k of each segment.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec.structs import replace

from elanus.base.runtime.interfaces import Random
from elanus.expr import Filter, evaluate
from elanus.functions.boosts import boost_scores, combine_boosts
from elanus.model.columns import Column, Rows
from elanus.model.reads import BOOST_FACTORS_ID, BoostSet, Hits, ShardRead
from elanus.search.merging.reduce import position_in_run, queries_of, rank_keys, take_hits
from elanus.search.ranking.runs import count_candidates
from elanus.segment.reader import SegmentReader


def compute_factors(
    boosting: BoostSet, filters: Sequence[Filter], rng: Random, reader: SegmentReader, rows: Rows
) -> Column:
    """Return the `Factors` of a segment's rows. `filters` has each boost's parsed filter."""
    distinct, inverse = np.unique(rows, return_inverse=True)
    matches = [
        np.ones(len(distinct), np.bool_) if filter_.root is None else evaluate(filter_, reader, distinct, rng)
        for filter_ in filters
    ]
    factors = combine_boosts(
        boosting, matches, lambda field_id: reader.column(field_id or reader.primary_id).take(distinct)
    )
    return Column(factors[inverse])


def boosts_candidates(read: ShardRead) -> bool:
    """Return whether the proxy must run a search as `read_candidates`, and finish it with `boost_candidates`."""
    return read.vector is not None and read.vector.boosting is not None and read.vector.boosting.candidates > 0


def read_candidates(read: ShardRead) -> ShardRead:
    """Return the search for the unboosted runs from which the hits of this one come, with their factors."""
    vector = read.vector
    assert vector is not None and vector.boosting is not None
    depth = count_candidates(vector.boosting.candidates, vector.k)
    return replace(read, limit=depth, vector=replace(vector, k=depth, boosting=None, reported_boosts=vector.boosting))


def boost_candidates(read: ShardRead, hits: Hits) -> Hits:
    """Return the hits of a boosted search, from those of its `read_candidates`. Each run is sorted on its own."""
    vector = read.vector
    assert vector is not None and vector.boosting is not None
    if not len(hits.scores):
        return hits
    fields = dict(hits.fields)
    scores = boost_scores(hits.scores, np.asarray(fields.pop(BOOST_FACTORS_ID).values), vector.boosting)
    queries = queries_of([hits], len(hits.counts))
    positions = position_in_run(queries)
    costs = -scores if vector.larger_is_better else scores
    order = np.lexsort((rank_keys(hits.keys), costs, positions // vector.boosting.candidates, queries))
    return take_hits(replace(hits, scores=scores, fields=fields), queries, order[positions < vector.k])
