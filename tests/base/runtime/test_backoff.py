"""Retry backoff is exponential, bounded and jittered."""

from __future__ import annotations

from elanus.base.runtime.backoff import STEADY_S, Backoff, restart_delay_s
from elanus.testing.fakes.virtual_time import SeededRandom


def test_delays_double_up_to_a_bound_and_reset() -> None:
    backoff = Backoff(SeededRandom(1), 0.5, 4.0)
    for due_s in (0.5, 1.0, 2.0, 4.0, 4.0, 4.0):
        assert due_s / 2 <= backoff.next_s() <= due_s
    backoff.reset()
    assert backoff.next_s() <= 0.5


def test_delays_are_jittered() -> None:
    first, second = (Backoff(SeededRandom(seed), 1.0, 64.0) for seed in (1, 2))
    assert all(abs(first.next_s() - second.next_s()) > 1e-6 for _ in range(6))


def test_delays_without_jitter_are_exact():
    backoff = Backoff(None, 1.0, 5.0)
    assert [backoff.next_s() for _ in range(5)] == [1, 2, 4, 5, 5]


def test_restart_delay_doubles_until_a_process_stays_up():
    delays = [0.0]
    for uptime_s in (0, 1, 0, 0, 0, 0, 0, STEADY_S + 1, 0):
        delays.append(restart_delay_s(delays[-1], uptime_s))
    assert delays[1:] == [0.2, 0.4, 0.8, 1.6, 3.2, 5, 5, 0.2, 0.4]
