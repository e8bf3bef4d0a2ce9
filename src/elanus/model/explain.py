"""The answers of EXPLAIN ANALYZE and why-not, as the proxy makes them and clients receive them."""

from __future__ import annotations

from enum import StrEnum
from typing import Any

import msgspec


class Advice(msgspec.Struct, frozen=True, kw_only=True):
    """A change that would make a request faster. `kind` names the rule, and `field` the field it concerns, if any."""

    kind: str
    message: str
    field: str = ""


class Cause(StrEnum):
    """Why a row is not among a search's hits. If several causes apply, the first one in this order is reported."""

    RETURNED = "returned"
    NOT_FOUND = "not_found"
    DELETED = "deleted"
    NOT_VISIBLE = "not_visible"
    EXPIRED = "expired"
    OTHER_PARTITION = "other_partition"
    GROWING_IGNORED = "growing_ignored"
    NULL_VECTOR = "null_vector"
    FILTERED = "filtered"
    NO_MATCH = "no_match"
    OUT_OF_RANGE = "out_of_range"
    BEFORE_OFFSET = "before_offset"
    MISSED_BY_INDEX = "missed_by_index"
    GROUPED_OUT = "grouped_out"
    OUTRANKED = "outranked"


class Clause(msgspec.Struct, frozen=True, kw_only=True):
    """One top-level AND clause of a filter, its outcome for a row, and the row's values that it reads."""

    clause: str
    passed: bool
    values: dict[str, Any] = {}


class WhyNot(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The reason why a search does not return a row. `message` says it in full sentences.

    `rank` counts from 1 in the exact ranking of the rows that pass the filter, or in the hits for a returned row.
    `cutoff_score` is the score of the last hit. `found_with` has search parameters with which the index finds the row.
    """

    id: int | str
    cause: Cause
    message: str
    rank: int | None = None
    score: float | None = None
    cutoff_score: float | None = None
    partition: str | None = None
    clauses: tuple[Clause, ...] = ()
    found_with: dict[str, int] | None = None

    def __str__(self) -> str:
        return self.message
