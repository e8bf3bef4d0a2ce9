"""The output fields `$score[0]`, `$score[1]` and so on: each request's own score for the hits of a hybrid search."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

import numpy as np

from elanus.model.columns import Column, concatenate
from elanus.model.errors import BadParameterError
from elanus.model.reads import Hits
from elanus.model.requests import OutgoingField
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.nodes.proxy.reads.reduce import round_scores
from elanus.search.merging.reduce import hit_ranks, key_ranks, queries_of

SCORE_PREFIX: Final = "$score["
_SCORE_NAME: Final = re.compile(r"\$score\[(0|[1-9][0-9]{0,8})\]")


def parse_score_names(output_fields: Sequence[str], request_count: int) -> dict[str, int]:
    """Return the request's number for each output field that is a score. Raises BadParameterError if it has none."""
    numbers = {}
    for name in output_fields:
        if name.startswith(SCORE_PREFIX):
            match = _SCORE_NAME.fullmatch(name)
            if match is None or int(match[1]) >= request_count:
                raise BadParameterError(
                    f"output field {name} names no request: use $score[0] to $score[{request_count - 1}]"
                )
            numbers[name] = int(match[1])
    return numbers


def build_score_field(name: str, page: Hits, request_hits: Hits, decimals: int) -> OutgoingField:
    """Return the score that each hit of the page has in `request_hits`, or null if it is not among them."""
    count = len(page.scores)
    scores, valid = np.zeros(count, np.float32), np.zeros(count, np.bool_)
    if count and len(request_hits.scores):
        ranks = key_ranks(concatenate([page.keys, request_hits.keys]).values)
        if page.elements is not None and request_hits.elements is not None:
            ranks = hit_ranks(ranks, np.concatenate([page.elements, request_hits.elements]))
        identities = hit_ranks(ranks, queries_of([page, request_hits], len(page.counts)))
        _, in_page, in_request = np.intersect1d(identities[:count], identities[count:], return_indices=True)
        scores[in_page] = round_scores(request_hits.scores[in_request], decimals)
        valid[in_page] = True
    field = FieldSchema(0, name, DataType.FLOAT, nullable=True)
    return OutgoingField(field, Column(scores, valid), is_computed=True)
