"""The WAL on a faulty broker, with overlapping owners, followers and truncation."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from elanus.base.runtime.interfaces import Runtime
from elanus.testing.fakes.faulty_broker import FaultRates, HostileBroker, StoredTopics
from elanus.wal.mq.fencing import Claim, FencingState
from elanus.wal.mq.log import BrokerLog
from tests.support.broken_acceptance import any_number, any_open, rule, trusting_broker_acks
from tests.wal.log_world import Connect, play, violates_guarantee

MESSAGE_BYTES_MAX = 120
"""Small enough that a batch spans several messages."""


def hostile(copies: float, losses: float) -> Connect:
    """Connect processes to one broker over links of different speeds."""
    topics: StoredTopics = {}

    def connect(runtime: Runtime) -> BrokerLog:
        delay_s = (0.003, 0.02, 0.6)[runtime.random.below(3)]
        return BrokerLog(
            runtime, HostileBroker(runtime, topics, FaultRates(copies, losses, delay_s), MESSAGE_BYTES_MAX)
        )

    return connect


@pytest.mark.extended
@pytest.mark.parametrize(("copies", "losses"), [(0.5, 0.0), (0.3, 0.05)])
def test_nothing_acknowledged_is_lost_between_overlapping_owners(copies: float, losses: float) -> None:
    acked = terms = 0
    for seed in range(8):
        world = play(seed, hostile(copies, losses))
        acked += len(world.acked)
        terms += len({position.term for position in world.acked})
    assert acked > 80 and terms > 8, "the worlds did some work"


@pytest.mark.slow
@pytest.mark.parametrize("broken", [any_open, any_number])
def test_each_half_of_the_rule_is_needed(broken: Callable[[FencingState, Claim], FencingState | None]) -> None:
    with rule(broken):
        assert violates_guarantee(lambda: hostile(0.3, 0.05))


@pytest.mark.slow
def test_owner_must_read_back_intervening_messages() -> None:
    with trusting_broker_acks():
        assert violates_guarantee(lambda: hostile(0.3, 0.05))
