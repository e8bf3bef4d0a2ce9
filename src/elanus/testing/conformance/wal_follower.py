"""The conformance suite for followers of a `wal.log.SharedLog`. Cases are run like those in `wal`."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from elanus.base.errors import UnavailableError
from elanus.model.channel import ORIGIN, Position
from elanus.testing.conformance.wal import PCHANNEL, Case, Entry, LogHarness, confirmed, entries, everything
from elanus.wal.log import Follower, SharedLog, TruncatedError


def _shared(harness: LogHarness) -> SharedLog:
    assert isinstance(harness.log, SharedLog)
    return harness.log


async def _take(follower: Follower, count: int) -> list[Entry]:
    """Read at least `count` more records."""
    found: list[Entry] = []
    while len(found) < count:
        found += [(position, bytes(record)) for position, record in await follower.next()]
    return found


async def a_follower_sees_all_terms_in_order_and_knows_the_end(harness: LogHarness) -> None:
    follower = _shared(harness).follow(PCHANNEL, ORIGIN)
    assert await follower.at_end() and follower.position == ORIGIN
    for term in (2, 3, 7):
        await harness.restart()
        writer = await harness.log.open(PCHANNEL, term, ORIGIN, confirmed)
        assert await follower.at_end()
        batches = [[f"{term}/{number}".encode(), b"."] for number in range(5)]
        for batch in batches:
            await writer.append(batch)
        assert not await follower.at_end()
        assert await _take(follower, 10) == entries(term, batches)
        assert follower.position == Position(term, 4, 1) and await follower.at_end()
    await follower.close()


async def following_begins_after_a_position(harness: LogHarness) -> None:
    writer = await harness.log.open(PCHANNEL, 2, ORIGIN, confirmed)
    batches = [[bytes([number]), b"."] for number in range(5)]
    for batch in batches:
        await writer.append(batch)
    for number, (position, _) in enumerate(expected := entries(2, batches)):
        follower = _shared(harness).follow(PCHANNEL, position)
        rest = expected[number + 1 :]
        assert await follower.at_end() == (not rest)
        assert await _take(follower, len(rest)) == rest
        await follower.close()


async def a_follower_waits_for_new_records(harness: LogHarness) -> None:
    writer = await harness.log.open(PCHANNEL, 1, ORIGIN, confirmed)
    follower = _shared(harness).follow(PCHANNEL, ORIGIN)
    waiting = asyncio.ensure_future(follower.next())
    await asyncio.sleep(0.2)
    assert not waiting.done() and await follower.at_end() and not waiting.done()
    await writer.append([b"x"])
    assert [bytes(record) for _, record in await waiting] == [b"x"]
    await follower.close()
    await follower.close()


async def a_cancelled_wait_misses_no_record(harness: LogHarness) -> None:
    writer = await harness.log.open(PCHANNEL, 1, ORIGIN, confirmed)
    follower = _shared(harness).follow(PCHANNEL, ORIGIN)
    found: list[Entry] = []
    for number in range(20):
        waiting = asyncio.ensure_future(_take(follower, 1))
        appending = asyncio.ensure_future(writer.append([bytes([number])]))
        await asyncio.sleep(0.001 * (number % 4))
        if not waiting.done():
            waiting.cancel()
        await appending
        (outcome,) = await asyncio.gather(waiting, return_exceptions=True)
        found += outcome if isinstance(outcome, list) else []
    while not await follower.at_end():
        found += await _take(follower, 1)
    assert found == entries(1, [[bytes([number])] for number in range(20)])
    await follower.close()


async def closing_ends_a_search_for_the_end(harness: LogHarness) -> None:
    """A follower that becomes the owner is closed while Strong reads wait for it."""
    await harness.log.open(PCHANNEL, 1, ORIGIN, confirmed)
    for number in range(8):
        follower = _shared(harness).follow(PCHANNEL, ORIGIN)
        if number % 2:
            assert await follower.at_end()
        asking = asyncio.ensure_future(follower.at_end())
        await asyncio.sleep(0.001 * (number // 2))
        await follower.close()
        with suppress(UnavailableError):
            assert await asking


async def the_end_is_not_reached_before_all_was_returned(harness: LogHarness) -> None:
    """Large records take time to decode, and are not yet applied meanwhile."""
    writer = await harness.log.open(PCHANNEL, 1, ORIGIN, confirmed)
    follower = _shared(harness).follow(PCHANNEL, ORIGIN)
    for number in range(10):
        waiting = asyncio.ensure_future(_take(follower, 1))
        await writer.append([bytes(100_000)])
        while not waiting.done():
            assert not await follower.at_end() or follower.position == Position(1, number, 0)
            await asyncio.sleep(0.001)
        await waiting
    await follower.close()


async def a_follower_sees_every_record_or_a_truncation_error(harness: LogHarness) -> None:
    writer = await harness.log.open(PCHANNEL, 1, ORIGIN, confirmed)
    batches = [[bytes([number])] for number in range(10)]
    for batch in batches:
        await writer.append(batch)
    await harness.log.truncate(PCHANNEL, Position(1, 8, 0))
    late = _shared(harness).follow(PCHANNEL, ORIGIN)
    with suppress(TruncatedError):
        assert await _take(late, 10) == entries(1, batches)
    fresh = _shared(harness).follow(PCHANNEL, Position(1, 8, 0))
    assert await _take(fresh, 1) == entries(1, batches)[9:]
    await late.close()
    await fresh.close()


async def the_log_reports_its_extent_without_metadata(harness: LogHarness) -> None:
    assert await _shared(harness).extent(PCHANNEL) == (0, ORIGIN)
    expected: list[Entry] = []
    for term in (3, 5):
        writer = await harness.log.open(PCHANNEL, term, ORIGIN, confirmed)
        batches = [[f"{term}{number}".encode(), b"."] for number in range(9)]
        for batch in batches:
            await writer.append(batch)
        expected += entries(term, batches)
    await harness.restart()
    assert await _shared(harness).extent(PCHANNEL) == (5, ORIGIN)
    await harness.log.open(PCHANNEL, 6, ORIGIN, confirmed)
    await harness.log.truncate(PCHANNEL, Position(5, 4, 0))
    await harness.restart()
    term, begins = await _shared(harness).extent(PCHANNEL)
    assert term == 6 and begins <= Position(5, 4, 0)
    await harness.log.open(PCHANNEL, term + 1, begins, confirmed)
    assert await everything(harness.log, begins) == [entry for entry in expected if entry[0] > begins]


CASES: Final[list[Case]] = [
    a_follower_sees_all_terms_in_order_and_knows_the_end,
    following_begins_after_a_position,
    a_follower_waits_for_new_records,
    a_cancelled_wait_misses_no_record,
    closing_ends_a_search_for_the_end,
    the_end_is_not_reached_before_all_was_returned,
    a_follower_sees_every_record_or_a_truncation_error,
    the_log_reports_its_extent_without_metadata,
]
