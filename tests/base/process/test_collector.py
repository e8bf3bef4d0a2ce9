"""A server collects all its garbage when it is idle or short of memory, and seldom otherwise."""

from __future__ import annotations

import gc
from collections.abc import Callable

import pytest

from elanus.base.process.collector import FULL_INTERVAL_S_MAX, FULL_INTERVAL_S_MIN, IDLE_S, Collector


@pytest.mark.parametrize(
    ("calls_by", "is_short_of_memory", "expected_s"),
    [
        (lambda second: second, False, [FULL_INTERVAL_S_MAX]),
        (lambda second: min(second, 100), False, [100 + IDLE_S, 100 + IDLE_S + FULL_INTERVAL_S_MAX]),
        (lambda second: second, True, [FULL_INTERVAL_S_MIN * turn for turn in range(1, 67)]),
    ],
    ids=["busy", "idle", "short of memory"],
)
def test_when_full_collections_run(
    calls_by: Callable[[int], int], is_short_of_memory: bool, expected_s: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    thresholds: list[tuple[int, ...]] = []
    generations: list[int] = []
    monkeypatch.setattr(gc, "set_threshold", lambda *given: thresholds.append(given))
    monkeypatch.setattr(gc, "collect", lambda generation=2: generations.append(generation))
    collector = Collector()
    collector.tick(0, 0, is_short_of_memory=True)
    assert not generations, "a process that embeds the roles keeps its own collector"
    collector.take_over()
    for second in range(2000):
        collector.tick(second, calls_by(second), is_short_of_memory=is_short_of_memory)
    assert len(generations) == 2000 and thresholds[0][2] > 1e6
    assert [second for second, generation in enumerate(generations) if generation == 2] == expected_s
