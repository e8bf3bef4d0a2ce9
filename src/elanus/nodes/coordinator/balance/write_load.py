"""Measures each channel's sustained writes, and moves channels away from a streaming node that takes too many.

Reads are left out, since proxies spread them over the replicas.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

MEASURE_S: Final = 10.0
BUSY_UNITS_PER_S: Final = 50.0
"""A node with fewer writes keeps its channels. `LogMeter.write_units` defines the unit."""
RELIEF_MIN: Final = 0.1
"""The share by which a move must lower the higher load of its two nodes. Noise therefore moves nothing back."""


class WriteLoad:
    """Turns the channels' counters, read every `MEASURE_S`, into rates."""

    def __init__(self) -> None:
        self._counters: Mapping[tuple[str, int], int] = {}
        self._rates: dict[str, float] = {}

    def update(self, counters: Mapping[tuple[str, int], int]) -> dict[str, float]:
        """Return each channel's lower rate of the last two intervals, so that a burst does not count.

        `counters` are by channel and node. A channel that has just moved keeps its rate until it has a new one.
        """
        before, self._rates = self._rates, {}
        for (name, node_id), count in counters.items():
            earlier = self._counters.get((name, node_id))
            self._rates[name] = before.get(name, 0.0) if earlier is None else max(0, count - earlier) / MEASURE_S
        self._counters = counters
        return {name: min(rate, before.get(name, 0.0)) for name, rate in self._rates.items()}


def spread_writes(owners: Mapping[str, int], nodes: Sequence[int], rates: Mapping[str, float]) -> dict[str, int]:
    """Return the channels' owners, which are among `nodes`, after the moves that relieve busy nodes."""
    planned, loads = dict(owners), dict.fromkeys(nodes, 0.0)
    for name, rate in rates.items():
        loads[planned[name]] += rate
    while True:
        least = min(nodes, key=loads.__getitem__)
        moves = [
            (relief, name)
            for name, rate in rates.items()
            if (load := loads[planned[name]]) >= BUSY_UNITS_PER_S
            and (relief := min(rate, load - loads[least] - rate)) >= RELIEF_MIN * load
        ]
        if not moves:
            return planned
        _, name = max(moves)
        loads[planned[name]] -= rates[name]
        loads[least] += rates[name]
        planned[name] = least
