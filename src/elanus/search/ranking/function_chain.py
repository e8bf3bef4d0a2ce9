"""Runs function chains over hits, step by step: compute columns, sort each query's hits, apply limits."""

from __future__ import annotations

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.base.errors import InvariantError
from elanus.functions.rankers import Decay
from elanus.model.chains import KEY, SCORE, Chain, Combine, DecayFactor, Limit, Map, RoundTo, Sort
from elanus.model.columns import Column
from elanus.model.reads import Hits, OrderKey
from elanus.search.merging.order_by import sorted_within
from elanus.search.merging.path_values import read_numbers
from elanus.search.merging.reduce import position_in_run, queries_of, take_hits

Numbers = npt.NDArray[np.float64]


class ChainRun:
    """Holds a search's hits while a list of reranking steps (a function chain) is applied to them.

    The hits must include the fields that the steps read. Pass `turned` if the scores are distances: the steps then see
    them negated, so that larger is better.
    """

    def __init__(self, hits: Hits, chain: Chain, *, turned: bool = False) -> None:
        self._chain = chain
        self._hits = hits
        self._made = {SCORE: Column(-hits.scores if turned else hits.scores)}

    def apply(self, step: Map | Sort | Limit) -> None:
        """Apply one reranking step to the hits: compute a column, sort them, or limit their number."""
        match step:
            case Map(output, expression):
                self.write(output, self._compute(expression))
            case Sort(name, descending, then):
                columns = [self.column(name)]
                order = [OrderKey(0, descending)]
                if then:
                    columns.append(self.column(then))
                    order.append(OrderKey(0))
                self._keep(sorted_within(self._queries, columns, order))
            case Limit(limit, offset):
                positions = position_in_run(self._queries)
                self._keep(np.flatnonzero((positions >= offset) & (positions < offset + limit)))

    def column(self, name: str) -> Column:
        """Return the hits' values of `name`: a column computed by a reranking step, the primary key, or a field."""
        if name in self._made:
            return self._made[name]
        if name == KEY:
            return self._hits.keys
        return read_numbers(self._hits.fields[self._chain.field_ids[name]], self._chain.paths.get(name, ()))

    def write(self, name: str, column: Column) -> None:
        """Store a column with one value per hit under `name`, so that later reranking steps can read it."""
        self._made[name] = column

    @property
    def counts(self) -> npt.NDArray[np.int64]:
        """Number of hits of each query."""
        return self._hits.counts

    @property
    def hits(self) -> Hits:
        """The current hits. A null score becomes 0."""
        if not self._chain.writes_score:
            return self._hits
        scores = self._made[SCORE]
        values = np.asarray(scores.values, np.float32)
        if scores.valid is not None:
            values = np.where(scores.valid, values, np.float32(0))
        return msgspec.structs.replace(self._hits, scores=values)

    @property
    def _queries(self) -> npt.NDArray[np.int64]:
        return queries_of([self._hits], len(self._hits.counts))

    def _keep(self, rows: npt.NDArray[np.int64]) -> None:
        self._hits = take_hits(self._hits, self._queries, rows)
        self._made = {name: column.take(rows) for name, column in self._made.items()}

    def _compute(self, expression: object) -> Column:
        match expression:
            case Combine(inputs, mode, weights):
                columns = [self.column(name) for name in inputs]
                masks = [column.valid for column in columns if column.valid is not None]
                numbers = np.stack([np.asarray(column.values, np.float64) for column in columns])
                return Column(_combine(numbers, mode, weights), np.logical_and.reduce(masks) if masks else None)
            case DecayFactor():
                column = self.column(expression.input)
                decay = Decay(
                    shape=expression.shape,
                    origin=expression.origin,
                    scale=expression.scale,
                    offset=expression.offset,
                    decay=expression.decay,
                    input_field_id=0,
                )
                return Column(decay.factors(np.asarray(column.values, np.float64)), column.valid)
            case RoundTo(name, decimals):
                column = self.column(name)
                factor = 10.0**decimals
                return Column(np.floor(np.asarray(column.values, np.float64) * factor + 0.5) / factor, column.valid)
        raise InvariantError(f"unsupported function chain expression: {type(expression).__name__}")


def _combine(numbers: Numbers, mode: str, weights: tuple[float, ...]) -> Numbers:
    match mode:
        case "sum":
            return np.asarray(numbers.sum(axis=0))
        case "multiply":
            return np.asarray(numbers.prod(axis=0))
        case "max":
            return np.asarray(numbers.max(axis=0))
        case "min":
            return np.asarray(numbers.min(axis=0))
        case "avg":
            return np.asarray(numbers.mean(axis=0))
    return np.asarray((numbers * np.array(weights)[:, None]).sum(axis=0))


def apply_chain(hits: Hits, chain: Chain, *, turned: bool) -> Hits:
    """Apply a list of reranking steps (`chain`) to the hits, and return the result. No step may call an ML model.

    Pass `turned` if the scores are distances, which the steps then see negated.
    """
    run = ChainRun(hits, chain, turned=turned)
    for step in chain.steps:
        run.apply(step)
    return run.hits
