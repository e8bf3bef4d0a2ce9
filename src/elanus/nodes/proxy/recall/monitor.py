"""Measures the recall of a proxy's searches in the background, and applies `target_recall`.

A sampled query is searched again with its own filter and parameters, and then exactly at the same timestamp. Nodes run
the exact search on their low-priority threads. One sample runs at a time, and the pause after it keeps sampling within
a share of the time, however large the collection is.

A build calibrates on queries that resemble its rows. If the samples show that real searches fall short of the recall
that the calibration stands for, they are from then on treated as if they had it as their target.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from elanus.base.errors import ElanusError
from elanus.base.lru import LruCache
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.metrics import METRICS
from elanus.base.telemetry.profile import leave_profile
from elanus.index.calibrate import RECALL
from elanus.index.effort import BACKGROUND, EFFORT, EXHAUSTIVE_TYPES, chosen_efforts
from elanus.index.planner import EXACT
from elanus.model.reads import Hits, ShardRead
from elanus.model.recall import TARGET_RECALL, IndexRecall, RecallSums
from elanus.model.types import ConsistencyLevel
from elanus.nodes.proxy.collection_info import AdmittedEntry
from elanus.nodes.proxy.reads.exact import exact, with_params
from elanus.nodes.proxy.recall.curve import SAMPLES_MAX, SAMPLES_MIN, RecallCurve, calibrated_effort, trace
from elanus.search.recall import recalls_of

PERIOD_MS: Final = 5 * 60 * 1000
PERIODS_MAX: Final = 288
"""One day."""
INDEXES_MAX: Final = 256
CURVES_MAX: Final = 32
"""The least recently sampled indexes and curves are forgotten."""
LEARNING_TIME_SHARE: Final = 0.1
"""The share of the time for sampling searches with a target, until their curve is full."""
SHORTFALL: Final = 0.01
SHORTFALL_SAMPLES_MIN, SHORTFALL_SAMPLES_MAX = 10, 500
"""A workload falls short once the whole confidence interval of this many recent samples is so far below `RECALL`."""
SAMPLE_S_MAX: Final = 60.0
FAILURE_PAUSE_S: Final = 1.0
_GOLDEN_RATIO: Final = (1 + math.sqrt(5)) / 2

_SAMPLES: Final = METRICS.counter(
    "elanus_recall_samples_total",
    "Searches sampled for their recall: measured, or skipped because they failed, had no hits or would evict data.",
    ("outcome",),
)
_MEASURED: Final = _SAMPLES.of("measured")
_SKIPPED: Final = _SAMPLES.of("skipped")


class RecallSampling(NamedTuple):
    """Sampling takes at most `ratio` of the searches (0: none) and `time_share` of the time."""

    ratio: float = 0.0
    time_share: float = 1.0


type Searcher = Callable[[AdmittedEntry, Sequence[ShardRead], bool], Awaitable[list[Hits]]]
"""Like `Reader.search_shards`, but offers no search for sampling. The last argument pins all to one timestamp."""


class _Workload(NamedTuple):
    """The searches that share a curve: those of one index with a similar limit, all with a filter or all without."""

    collection_id: int
    index_id: int
    limit_bits: int
    is_filtered: bool

    @classmethod
    def of(cls, entry: AdmittedEntry, read: ShardRead) -> _Workload:
        assert read.vector is not None
        index_id = entry.indexes[read.vector.field_id].index_id
        return cls(entry.collection_id, index_id, read.vector.k.bit_length(), _is_filtered(entry, read))


class RecallMonitor:
    """Samples the searches that are offered to it."""

    def __init__(self, runtime: Runtime, search: Searcher, sampling: RecallSampling) -> None:
        self.sampling = sampling
        self.has_shortfall = False
        """Whether any workload has fallen short. Until then, only a search with a target needs `with_effort`."""
        self._runtime = runtime
        self._search = search
        self._periods: LruCache[tuple[int, int], deque[RecallSums]] = LruCache(INDEXES_MAX)
        self._curves: LruCache[_Workload, RecallCurve] = LruCache(CURVES_MAX)
        self._calibrated: LruCache[_Workload, RecallSums] = LruCache(INDEXES_MAX)
        """The recent recalls of searches that rely on the calibration. They stop changing once they fall short."""
        self._countdown = 0
        self._turn = 0
        self._paused_until_s = -math.inf
        """Infinite while a sample runs."""

    def with_effort(self, entry: AdmittedEntry, read: ShardRead) -> ShardRead:
        """Return the search with the effort that its `target_recall` needs, or that the calibration failed to give."""
        vector = read.vector
        assert vector is not None
        target = vector.params.get(TARGET_RECALL)
        if target is None and not self._falls_short(entry, read):
            return read
        curve = self._curves.peek(_Workload.of(entry, read))
        chosen: dict[str, float] = {TARGET_RECALL: target or RECALL}
        if target is not None or (curve is not None and curve.count >= SAMPLES_MIN):
            effort = (calibrated_effort if curve is None else curve.effort)(target or RECALL)
            chosen |= {EXACT: True} if effort == math.inf else {EFFORT: effort}
        return replace(read, vector=replace(vector, params=vector.params | chosen))

    def _falls_short(self, entry: AdmittedEntry, read: ShardRead) -> bool:
        sums = self._calibrated.peek(_Workload.of(entry, read))
        return sums is not None and _is_short(sums) and _relies_on_calibration(read)

    def offer(self, entry: AdmittedEntry, read: ShardRead, queries: np.ndarray) -> None:
        """Consider sampling a search that was just served with these queries. Most calls only count."""
        self._countdown -= 1
        assert read.vector is not None
        if self._countdown < 0 or TARGET_RECALL in read.vector.params:
            self._consider(entry, read, queries)

    def measurements(self) -> tuple[IndexRecall, ...]:
        """Return the measurements of the last day."""
        oldest_ms = self._runtime.clock.now_ms() - PERIODS_MAX * PERIOD_MS
        recent = {
            key: tuple(one for one in retained if one.at_ms > oldest_ms) for key, retained in self._periods.items()
        }
        return tuple(
            IndexRecall(collection_id=collection_id, index_id=index_id, periods=periods)
            for (collection_id, index_id), periods in recent.items()
            if periods
        )

    def _consider(self, entry: AdmittedEntry, read: ShardRead, queries: np.ndarray) -> None:
        ratio, time_share = self.sampling
        if not ratio:
            return
        assert read.vector is not None
        is_due = self._countdown < 0
        if is_due:
            # Gaps of irregular length, so that a workload that cycles through its queries is sampled evenly.
            is_due, self._turn = bool(self._turn) or ratio == 1, self._turn + 1
            self._countdown = round(2 * (1 / ratio - 1) * (self._turn * _GOLDEN_RATIO % 1))
        if self._runtime.clock.monotonic_s() < self._paused_until_s or not _is_measurable(entry, read):
            return
        if TARGET_RECALL in read.vector.params:
            curve = self._curves.peek(_Workload.of(entry, read))
            if curve is None or curve.count < SAMPLES_MAX:
                is_due, time_share = True, max(time_share, LEARNING_TIME_SHARE)
        if is_due:
            self._paused_until_s = math.inf
            query = queries[[(self._turn + self._countdown) % len(queries)]]
            sample = replace(read, vector=replace(read.vector, queries=query))
            self._runtime.tasks.spawn(self._sample(entry, sample, time_share), name="recall sample")

    async def _sample(self, entry: AdmittedEntry, read: ShardRead, time_share: float) -> None:
        leave_profile()
        clock, tasks = self._runtime.clock, self._runtime.tasks
        started_s, outcome = clock.monotonic_s(), _SKIPPED
        # A sample is expendable: its collection may have been released, or a node may have moved or refused.
        with suppress(ElanusError), isolate_errors(tasks, "recall sample"), suppress(TimeoutError):
            if await tasks.timeout(SAMPLE_S_MAX, self._measure(entry, read)):
                outcome = _MEASURED
        outcome.inc()
        pause_s = (clock.monotonic_s() - started_s) * (1 / time_share - 1)
        self._paused_until_s = clock.monotonic_s() + max(pause_s, FAILURE_PAUSE_S * (outcome is _SKIPPED))

    async def _measure(self, entry: AdmittedEntry, read: ShardRead) -> bool:
        """Record the recall of a search of one query, and its curve if it has a target. Return False without hits."""
        read = with_params(
            replace(read, level=ConsistencyLevel.EVENTUALLY, guarantee_timestamp=0), **{BACKGROUND: True}
        )
        (found,) = await self._search(entry, [read], True)
        read = replace(read, level=ConsistencyLevel.CUSTOMIZED, at_timestamp=found.read_timestamp)
        (truth,) = await self._search(entry, [exact(read)], False)
        if not len(truth.scores):
            return False
        assert read.vector is not None
        workload, larger_is_better = _Workload.of(entry, read), read.vector.larger_is_better

        async def recall_at(effort: float) -> float:
            (hits,) = await self._search(entry, [with_params(read, **{EFFORT: effort, EXACT: None})], False)
            return float(recalls_of(hits, truth, larger_is_better)[0])

        if TARGET_RECALL in read.vector.params:
            recalls = await trace(recall_at)
            curve = self._curves.get(workload) or self._curves.put(workload, RecallCurve())
            curve.add(recalls)
        recall = float(recalls_of(found, truth, larger_is_better)[0])
        self._record(workload, recall)
        if _relies_on_calibration(read):
            self.has_shortfall |= self._judge_calibration(workload, recall)
        return True

    def _judge_calibration(self, workload: _Workload, recall: float) -> bool:
        """Add a sample of a search that relies on the calibration, and return whether the workload falls short."""
        sums = self._calibrated.get(workload) or RecallSums(0)
        if not _is_short(sums):
            sums = (sums if sums.count < SHORTFALL_SAMPLES_MAX else RecallSums(0)) + RecallSums(0, 1, recall, recall**2)
            self._calibrated.put(workload, sums)
        return _is_short(sums)

    def _record(self, workload: _Workload, recall: float) -> None:
        periods = self._periods.get(workload[:2]) or self._periods.put(workload[:2], deque(maxlen=PERIODS_MAX))
        sums = RecallSums(self._runtime.clock.now_ms() // PERIOD_MS * PERIOD_MS, 1, recall, recall * recall)
        periods.append(periods.pop() + sums if periods and periods[-1].at_ms >= sums.at_ms else sums)


def _is_short(sums: RecallSums) -> bool:
    return sums.count >= SHORTFALL_SAMPLES_MIN and sums.interval()[1] < RECALL - SHORTFALL


def _is_filtered(entry: AdmittedEntry, read: ShardRead) -> bool:
    return bool(read.filter) or (entry.guard is not None and entry.guard.restricts)


def _relies_on_calibration(read: ShardRead) -> bool:
    """Return whether a search leaves its parameters to the index, and should then reach `RECALL`."""
    vector = read.vector
    assert vector is not None
    return not (TARGET_RECALL in vector.params or vector.params.get(EXACT) or chosen_efforts(vector.params))


def _is_measurable(entry: AdmittedEntry, read: ShardRead) -> bool:
    """Return whether a client's search may be approximate, and gives the same hits when it is repeated."""
    vector = read.vector
    assert vector is not None
    field = entry.schema.field_by_id(vector.field_id)
    is_exact = entry.indexes[vector.field_id].index_type in EXHAUSTIVE_TYPES or field is None or not field.dimension
    is_exact |= bool(vector.params.get(EXACT)) and TARGET_RECALL not in vector.params
    is_rescored = vector.boosting or vector.segment_chain or vector.node_chain
    return not (is_exact or is_rescored or read.at_timestamp or "random_sample" in read.filter.lower())
