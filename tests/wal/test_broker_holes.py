"""A broker that loses a topic's newest messages: what its owner notices, and what the next open can prove."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from elanus.base.errors import OutcomeUnknownError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import ORIGIN, Position
from elanus.testing.conformance.wal import PCHANNEL, confirmed
from elanus.testing.fakes.faulty_broker import FaultRates, HostileBroker, StoredTopic, StoredTopics
from elanus.testing.fakes.virtual_time import run
from elanus.wal.append import pipelined
from elanus.wal.append.pipelined import SLOTS_IN_FLIGHT_MAX
from elanus.wal.mq.fencing import Kind
from elanus.wal.mq.format import decode_message, encode_control_message
from elanus.wal.mq.log import BrokerLog

MESSAGE_BYTES_MAX = 120
Lose = Callable[[StoredTopic, int], None]


def connect(runtime: Runtime, topics: StoredTopics, rates: FaultRates | None = None) -> BrokerLog:
    return BrokerLog(runtime, HostileBroker(runtime, topics, rates or FaultRates(), MESSAGE_BYTES_MAX))


def append_marks(topic: StoredTopic, count: int) -> None:
    for _ in range(count):
        topic.store(encode_control_message(Kind.MARK, 0, 0, 0))


@pytest.mark.parametrize("record_count", [0, 5])
@pytest.mark.parametrize(
    ("lose", "mark_count"),
    [
        (StoredTopic.drop_ledger_end, 0),
        (StoredTopic.drop_ledger_end, 1),
        (StoredTopic.drop_newest, 0),
        (StoredTopic.drop_newest, 2),
    ],
)
def test_the_owner_notices_a_loss_that_later_messages_cover(lose: Lose, mark_count: int, record_count: int) -> None:
    async def scenario(runtime: Runtime) -> None:
        topics: StoredTopics = {}
        log = connect(runtime, topics)
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        for _ in range(record_count):
            await writer.append([b"old"])
        lose(topics[PCHANNEL], 1)
        append_marks(topics[PCHANNEL], mark_count)
        assert "has lost its" in await log.find_loss(PCHANNEL)
        with pytest.raises(OutcomeUnknownError):
            await writer.append([b"new"])

    run(scenario)


@pytest.mark.parametrize("seed", range(5))
def test_duplicates_marks_new_ledgers_and_truncations_are_no_loss(seed: int) -> None:
    async def scenario(runtime: Runtime) -> None:
        topics: StoredTopics = {}
        log = connect(runtime, topics, FaultRates(copies=0.5, delay_s=0.01))
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)

        async def write() -> None:
            for _ in range(runtime.random.below(3)):
                await log.truncate(PCHANNEL, await writer.append([b"record"]))

        for _ in range(40):
            append_marks(topics[PCHANNEL], runtime.random.below(3))
            assert await asyncio.gather(log.find_loss(PCHANNEL), write()) == ["", None]

    run(scenario, seed=seed)


@pytest.mark.parametrize("record_bytes", [1, 3 * MESSAGE_BYTES_MAX])
@pytest.mark.parametrize("later_count", [SLOTS_IN_FLIGHT_MAX - 1, SLOTS_IN_FLIGHT_MAX])
def test_a_hole_is_proven_by_a_whole_window_of_entries(later_count: int, record_bytes: int) -> None:
    async def scenario(runtime: Runtime) -> None:
        topics: StoredTopics = {}
        writer = await connect(runtime, topics).open(PCHANNEL, 1, ORIGIN, confirmed)
        topic = topics[PCHANNEL]
        start = await writer.append([b"start"])
        lost = len(topic.messages)
        for _ in range(1 + later_count):
            await writer.append([bytes(record_bytes)])
        del topic.offsets[lost], topic.messages[lost]
        for message in topic.messages[lost:]:  # Resent messages prove nothing more.
            topic.store(message)
        for term in (2, 3):
            writer = await connect(runtime, topics).open(PCHANNEL, term, start, confirmed)
            assert ("message 1 of term 1" in writer.report.hole) == (later_count == SLOTS_IN_FLIGHT_MAX)
        assert writer.end == start
        assert not (await connect(runtime, topics).open(PCHANNEL, 4, Position(3, 0), confirmed)).report.hole

    run(scenario)


@pytest.mark.parametrize("later_count", [1, SLOTS_IN_FLIGHT_MAX])
def test_a_truncated_topic_that_has_lost_an_open_says_so(later_count: int) -> None:
    async def scenario(runtime: Runtime) -> None:
        topics: StoredTopics = {}
        log = connect(runtime, topics)
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        *_, start = [await writer.append([b"old"]) for _ in range(3)]
        await log.truncate(PCHANNEL, start)
        topic = topics[PCHANNEL]
        first_lost = len(topic.messages)
        writer = await log.open(PCHANNEL, 2, start, confirmed)
        assert not writer.report.lacks_open
        await writer.append([b"lost"])
        lost = slice(first_lost, len(topic.messages))
        later = [await writer.append([b"later"]) for _ in range(later_count)]
        del topic.offsets[lost], topic.messages[lost]
        report = (await log.open(PCHANNEL, 3, start, confirmed)).report
        assert report.lacks_open and bool(report.hole) == (later_count == SLOTS_IN_FLIGHT_MAX)
        report = (await log.open(PCHANNEL, 4, later[0], confirmed)).report
        assert not (report.lacks_open or report.hole)

    run(scenario)


def test_failed_appends_prove_no_hole(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipelined, "SLOT_BYTES", 1)  # Each batch fills a slot, so the window is always full.
    ignored_counts = set()

    async def scenario(runtime: Runtime) -> None:
        topics: StoredTopics = {}
        rates = FaultRates(copies=0.2, delay_s=0.01)
        writer = await connect(runtime, topics, rates).open(PCHANNEL, 1, ORIGIN, confirmed)
        rates.losses = 0.05
        await asyncio.gather(*(writer.append([b"record"]) for _ in range(60)), return_exceptions=True)
        await runtime.clock.sleep(1)
        successor = await connect(runtime, topics).open(PCHANNEL, 2, ORIGIN, confirmed)
        assert not successor.report.hole
        messages = [decode_message(data, "") for data in topics[PCHANNEL].messages]
        ignored_counts.add(max(message.first_sequence for message in messages) - successor.end.sequence - 1)

    for seed in range(30):
        run(scenario, seed=seed)
    assert SLOTS_IN_FLIGHT_MAX - 1 in ignored_counts, "some runs came as close to a proof as a writer can"
