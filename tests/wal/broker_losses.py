"""What the WAL must do on every real broker that loses records, or is set to."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from elanus.model.channel import ORIGIN
from elanus.testing.conformance.wal import PCHANNEL, confirmed
from elanus.wal.log import RecordsLostError
from tests.wal.log_harness import BrokerHarness

POLLS_MAX = 300
POLL_S = 0.1


async def wait_for_reason(find: Callable[[str], Awaitable[str]]) -> str:
    """Return the first answer that is not empty. A broker applies an operator's change asynchronously."""
    for _ in range(POLLS_MAX):
        if reason := await find(PCHANNEL):
            return reason
        await asyncio.sleep(POLL_S)
    raise AssertionError("the change was not noticed")


async def survive_loss(harness: BrokerHarness, lose: Callable[[str], Awaitable[None]]) -> None:
    """The owner tells a loss from its own truncation, and what it writes after a restart is replayed."""
    log = harness.log
    writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
    positions = [await writer.append([b"old"]) for _ in range(5)]
    assert not await log.find_loss(PCHANNEL)
    await log.truncate(PCHANNEL, positions[3])
    await log.check_appends([PCHANNEL])  # After a mark, the owner reads its last message back.
    assert not await log.find_loss(PCHANNEL)
    name = log.topic_name(PCHANNEL)
    await lose(name)
    assert name in await wait_for_reason(log.find_loss)
    await log.check_broker()
    with pytest.raises(RecordsLostError, match=name):
        await log.open(PCHANNEL, 2, positions[3], confirmed)
    writer = await log.restart(PCHANNEL, 3, confirmed)
    start = await writer.append([b"start"])
    await writer.append([b"new"])
    assert not await log.find_loss(PCHANNEL)
    await harness.restart()
    await harness.log.open(PCHANNEL, 4, start, confirmed)
    assert [bytes(record) async for _, record in harness.log.read(PCHANNEL, start)] == [b"new"]


async def report_retention(harness: BrokerHarness, lower: Callable[[], Awaitable[None]], advice: str) -> None:
    """A lowered retention is named, fails no probe, and does not keep the next owner from writing."""
    writer = await harness.log.open(PCHANNEL, 1, ORIGIN, confirmed)
    start = await writer.append([b"start"])
    assert not await harness.log.find_unsafe_retention(PCHANNEL)
    await lower()
    assert advice in await wait_for_reason(harness.log.find_unsafe_retention)
    await harness.restart()
    await harness.log.check_broker()
    writer = await harness.log.open(PCHANNEL, 2, start, confirmed)
    await writer.append([b"new"])
