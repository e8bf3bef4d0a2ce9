"""Fuses the searches for a text by the sum of their min-max scores.

The server does that. Milvus and Elanus 0.5 refuse to, so their searches are sent one by one and fused here.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final

from elanus.base.errors import ElanusError
from elanus.client.text_plan import DEFAULT_LIMIT, Body
from elanus.model.name_clashes import is_name_clash

_SCORE: Final = "distance"
_SHARED_MEMBERS: Final = frozenset(
    {"dbName", "collectionName", "outputFields", "partitionNames", "consistencyLevel", "rlsPrincipal", "skipRls"}
)
_FUSION_MEMBERS: Final = frozenset({"search", "rerank", "limit", "offset"})

Hit = dict[str, Any]


def name_scores(body: Body) -> dict[str, str]:
    """Return the output field for the score of each search of a hybrid search, with the field that it searches."""
    return {f"$score[{number}]": search["annsField"] for number, search in enumerate(body.get("search", ()))}


def post_text_search[T](
    body: Body, post: Callable[[Body], T], post_to_older: Callable[[Body], T], scores: Collection[str] = ()
) -> T:
    """Send a planned text search with min-max fusion and these further outputs, or as it is to an older server."""
    if "search" not in body:
        return post(body)
    ranker = {"strategy": "weighted", "params": {"weights": [1] * len(body["search"]), "norm_score": "min_max"}}
    outputs = {"outputFields": [*body["outputFields"], *scores]} if scores else {}
    try:
        return post(body | outputs | ({"rerank": ranker} if "rerank" in body else {}))
    except ElanusError as error:
        if is_name_clash(error.message) or ("norm_score" not in error.message and "$score[0]" not in error.message):
            raise
    return post_to_older(body)


def can_add_scores(body: Body) -> bool:
    """Return whether a planned text search is hybrid, and needs nothing that only the server's fusion does."""
    if "search" not in body or not body.keys() <= _SHARED_MEMBERS | _FUSION_MEMBERS:
        return False
    return bool(body.get("limit", DEFAULT_LIMIT) > 0 and body.get("offset", 0) >= 0)  # or the server refuses it


def search_adding_scores(
    body: Body, key: str, search: Callable[[Body], list[Hit]], scores: Collection[str] = ()
) -> list[Hit]:
    """Run each search of a hybrid search, and return the best hits with `scores`. `key` is the primary key's name."""
    shared = {name: body[name] for name in body.keys() & _SHARED_MEMBERS}
    rankings = [search(shared | part) for part in body["search"]]
    hits = add_scores(rankings, key)
    set_own_scores(hits, rankings, key, scores)
    offset = body.get("offset", 0)
    return hits[offset : offset + body.get("limit", DEFAULT_LIMIT)]


def set_own_scores(hits: Sequence[Hit], rankings: Sequence[Sequence[Hit]], key: str, scores: Collection[str]) -> None:
    """Give each hit its score in each ranking, or None, under that ranking's name in `scores`."""
    for name, ranking in zip(scores, rankings, strict=False):
        scores_by_key = {_identify(hit, key): hit[_SCORE] for hit in ranking}
        for hit in hits:
            hit[name] = scores_by_key.get(_identify(hit, key))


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
            identity = _identify(hit, key)
            hits_by_key.setdefault(identity, hit)
            sums[identity] += (hit[_SCORE] - worst) / (best - worst) if best != worst else 1.0
    order = sorted(sums, key=sums.__getitem__, reverse=True)
    return [hits_by_key[identity] | {_SCORE: sums[identity]} for identity in order]


def _identify(hit: Hit, key: str) -> Any:
    return hit[key] if key in hit else hit["id"]
