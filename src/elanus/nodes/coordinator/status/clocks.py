"""Warns of the nodes whose clocks differ from most others."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from statistics import median_low
from typing import Final, NamedTuple

from elanus.meta.records import NodeRecord
from elanus.model.status import StatusWarning

SKEW_MS_MAX: Final = 1000


class ClockOffset(NamedTuple):
    """Bounds on how far a node's clock is ahead of the coordinator's. They differ by the time of a round trip."""

    low_ms: int
    high_ms: int


def warn_of_clocks(offsets: Mapping[int, ClockOffset], records: Mapping[int, NodeRecord]) -> Iterator[StatusWarning]:
    """Yield a warning for each registered node whose clock is certainly far from the median."""
    if not offsets:
        return
    median_low_ms = median_low(offset.low_ms for offset in offsets.values())
    median_high_ms = median_low(offset.high_ms for offset in offsets.values())
    for node_id, offset in offsets.items():
        ahead_ms, behind_ms = offset.low_ms - median_high_ms, median_low_ms - offset.high_ms
        skew_ms = max(ahead_ms, behind_ms)
        if node_id in records and skew_ms > SKEW_MS_MAX:
            direction = "ahead of" if ahead_ms > 0 else "behind"
            name = f"{records[node_id].role} {node_id}"
            yield StatusWarning(
                kind="clock_skew",
                message=f"{name}: its clock is {skew_ms / 1000:,.1f} s {direction} those of most nodes",
                advice="Synchronize the machine's clock, for example with NTP. TTLs and reads as of a time go by it.",
            )
