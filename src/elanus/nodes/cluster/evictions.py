"""A coordinator's account of which nodes are evicted, and of when they return.

An evicted node returns once its checks have not failed for a period, and twice as late after each relapse. It returns
at once if its role can no longer do without it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from elanus.meta.records import NodeRecord
from elanus.model.fitness import Evictions, Verdict
from elanus.nodes.cluster.verdicts import Objection, Reports, has_failed_lately, is_within_limit, judge

DOUBLINGS_MAX: Final = 5
FORGOTTEN_PERIODS: Final = 64
"""After this time without a failure, a node's next eviction counts as its first."""


def find_newest(records: Iterable[NodeRecord]) -> Evictions:
    """Return the published evictions that count."""
    published = [
        (record.evictions.revision, record.node_id, record.evictions) for record in records if record.evictions
    ]
    return max(published)[-1] if published else Evictions()


class EvictionKeeper:
    """Derives each revision of the evictions from the newest one."""

    def __init__(self, period_s: float) -> None:
        self.evictions = Evictions()
        self._period_s = period_s
        self._failed_s: dict[int, float] = {}
        """For each node in `evictions.counts`, when it was last seen with a recent failure."""

    def update(self, reports: Reports, objection: Objection, now_s: float) -> list[Verdict]:
        """Let nodes return, and evict those to which nothing objects. Return the verdicts on all unfit nodes."""
        published = find_newest(reports.records.values())
        known = published if published.revision >= self.evictions.revision else self.evictions
        reports = replace(reports, evicted={verdict.node_id for verdict in known.verdicts})
        counts = self._remember(reports, known.counts, now_s)
        evicted: list[Verdict] = []
        for verdict in known.verdicts:
            node_id = verdict.node_id
            evicted_ids = {node_id, *(earlier.node_id for earlier in evicted)}
            is_due = node_id not in counts or self._has_mended(node_id, counts[node_id], now_s)
            if not is_due and is_within_limit(reports, verdict.role, evicted_ids):
                evicted.append(verdict)
        verdicts = judge(replace(reports, evicted={verdict.node_id for verdict in evicted}), objection)
        for verdict in verdicts:
            if verdict.is_evicted:
                evicted.append(verdict)
                counts[verdict.node_id] = counts.get(verdict.node_id, 0) + 1
        self.evictions = known
        if (tuple(evicted), counts) != (known.verdicts, known.counts):
            self.evictions = Evictions(revision=known.revision + 1, verdicts=tuple(evicted), counts=counts)
        return [*evicted, *(verdict for verdict in verdicts if not verdict.is_evicted)]

    def _remember(self, reports: Reports, counts: dict[int, int], now_s: float) -> dict[int, int]:
        """Note which of these nodes have a recent failure. Return the counts that are not forgotten."""
        self._failed_s = {
            node_id: now_s if has_failed_lately(reports, node_id) else self._failed_s.get(node_id, now_s)
            for node_id in counts
            if node_id in reports.records
        }
        oldest_s = now_s - FORGOTTEN_PERIODS * self._period_s
        return {node_id: counts[node_id] for node_id, failed_s in self._failed_s.items() if failed_s > oldest_s}

    def _has_mended(self, node_id: int, count: int, now_s: float) -> bool:
        # A failure stays recent for one period, which has therefore passed already.
        further_periods: int = 2 ** min(count - 1, DOUBLINGS_MAX) - 1
        return now_s - self._failed_s[node_id] > further_periods * self._period_s
