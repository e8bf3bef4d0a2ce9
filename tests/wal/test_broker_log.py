"""The WAL on a faulty broker, with overlapping owners, followers and truncation."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from elanus.base.errors import ElanusError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.model.channel import ORIGIN, pchannel_name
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


@pytest.mark.parametrize("failing_call", ["open", "append"])
def test_failed_call_makes_probes_append_until_one_passes(failing_call: str) -> None:
    async def confirm() -> None:
        pass

    async def main() -> None:
        topics: StoredTopics = {}
        runtime, rates, pchannel = real_runtime(print), FaultRates(), pchannel_name(2)
        log = BrokerLog(runtime, HostileBroker(runtime, topics, rates))
        writer = await log.open(pchannel, 1, ORIGIN, confirm)
        rates.losses = 1.0
        await log.check_appends()
        with pytest.raises(ElanusError):
            await (log.open(pchannel, 2, ORIGIN, confirm) if failing_call == "open" else writer.append([b"record"]))
        for _ in range(2):
            with pytest.raises(StorageError, match=pchannel):
                await log.check_broker()
        rates.losses = 0.0
        await log.check_appends()
        message_count = len(topics[pchannel].messages)
        await log.check_appends()
        assert len(topics[pchannel].messages) == message_count
        await runtime.stop_tasks()
        runtime.close()

    asyncio.run(main())
