"""Function chains: client-specified steps that rescore and reorder hits in sequence.

A step reads and writes columns by name: `$score`, `$id`, a field, or the output of an earlier step.
"""

from __future__ import annotations

from typing import Final

import msgspec

SCORE: Final = "$score"
KEY: Final = "$id"


class Combine(msgspec.Struct, frozen=True):
    """Combines numeric columns by `sum`, `multiply`, `max`, `min`, `avg` or `weighted` sum; NULL if any input is."""

    inputs: tuple[str, ...]
    mode: str = "sum"
    weights: tuple[float, ...] = ()


class DecayFactor(msgspec.Struct, frozen=True, kw_only=True):
    """A decay factor that falls with a value's distance from `origin`; see `functions.rankers.Decay`."""

    input: str
    shape: str
    origin: float
    scale: float
    offset: float = 0.0
    decay: float = 0.5


class RoundTo(msgspec.Struct, frozen=True):
    """Rounds a column to `decimals` places, half up."""

    input: str
    decimals: int


class ModelRelevance(msgspec.Struct, frozen=True):
    """A rerank model's relevance score for a text. `queries` has each query's text; `params` selects the model."""

    input: str
    queries: tuple[str, ...]
    params: dict[str, str]


type Expression = Combine | DecayFactor | RoundTo | ModelRelevance


class Map(msgspec.Struct, frozen=True):
    """A step that writes an expression's result to the column `output`."""

    output: str
    expression: Combine | DecayFactor | RoundTo | ModelRelevance


class Sort(msgspec.Struct, frozen=True):
    """A step that sorts each query's hits by `column`, breaking ties by `then` (if empty, the sort is stable)."""

    column: str
    descending: bool = True
    then: str = ""


class Limit(msgspec.Struct, frozen=True):
    """A step that keeps each query's hits in [offset, offset + limit)."""

    limit: int
    offset: int = 0


class Chain(msgspec.Struct, frozen=True):
    """The steps of a chain, and the ids of the fields they reference."""

    steps: tuple[Map | Sort | Limit, ...]
    field_ids: dict[str, int] = {}
    paths: dict[str, tuple[str | int, ...]] = {}
    """The JSON path of each name that stands for the numbers there."""

    @property
    def writes_score(self) -> bool:
        """Whether the chain replaces the scores. For the new scores, larger is better."""
        return any(isinstance(step, Map) and step.output == SCORE for step in self.steps)
