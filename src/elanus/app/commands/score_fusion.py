"""Fuses the searches of `elanus search` by the sum of their min-max scores, which no ranker of Milvus computes.

Ranks (RRF) give a search that has found nothing of use half of the vote. Scores keep a clear lead in one search.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, Final

from elanus.app.commands.read_request import DEFAULT_LIMIT, Body

_SCORE: Final = "distance"
_SHARED_MEMBERS: Final = frozenset(
    {"dbName", "collectionName", "outputFields", "partitionNames", "consistencyLevel", "rlsPrincipal", "skipRls"}
)
_FUSION_MEMBERS: Final = frozenset({"search", "rerank", "limit", "offset"})

Hit = dict[str, Any]


def can_add_scores(body: Body) -> bool:
    """Return whether a planned text search is hybrid, and needs nothing that only the server's fusion does."""
    if "search" not in body or not body.keys() <= _SHARED_MEMBERS | _FUSION_MEMBERS:
        return False
    return bool(body.get("limit", DEFAULT_LIMIT) > 0 and body.get("offset", 0) >= 0)  # or the server refuses it


def search_adding_scores(body: Body, key: str, search: Callable[[Body], list[Hit]]) -> list[Hit]:
    """Run each search of a hybrid search, and return the best hits. `key` is the primary key's name."""
    shared = {name: body[name] for name in body.keys() & _SHARED_MEMBERS}
    hits = add_scores([search(shared | part) for part in body["search"]], key)
    offset = body.get("offset", 0)
    return hits[offset : offset + body.get("limit", DEFAULT_LIMIT)]


def add_scores(rankings: Sequence[Sequence[Hit]], key: str) -> list[Hit]:
    """Return the distinct hits by descending sum. Each ranking is best first, and is scaled from 1 down to 0."""
    hits_by_key: dict[Any, Hit] = {}
    sums: dict[Any, float] = defaultdict(float)
    longest = max(map(len, rankings), default=0)
    for ranking in filter(None, rankings):
        best, worst = ranking[0][_SCORE], ranking[-1][_SCORE]
        if len(ranking) < longest and best > worst > 0:
            worst = 0.0  # BM25 has listed every match, and its last one is still better than a row without the words.
        for hit in ranking:
            identity = hit[key] if key in hit else hit["id"]
            hits_by_key.setdefault(identity, hit)
            sums[identity] += (hit[_SCORE] - worst) / (best - worst) if best != worst else 1.0
    order = sorted(sums, key=sums.__getitem__, reverse=True)
    return [hits_by_key[identity] | {_SCORE: sums[identity]} for identity in order]
