"""The WAL on a real Pulsar, which `make test-brokers` starts.

ELANUS_PULSAR holds its service and admin URLs: `pulsar://HOST:PORT http://HOST:PORT`.
"""

from __future__ import annotations

import asyncio
import os
import urllib.request
from collections.abc import Awaitable, Callable

import pytest

from elanus.base.errors import OutcomeUnknownError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.model.channel import ORIGIN, Position
from elanus.testing.conformance import wal_follower
from elanus.testing.conformance.cases import case_name
from elanus.testing.conformance.wal import CASES, PCHANNEL, Case, Entry, confirmed, entries, everything
from elanus.wal.log import TruncatedError
from elanus.wal.mq.client import UnsafeTopicError
from elanus.wal.mq.pulsar import MESSAGE_BYTES_MAX, MESSAGES_READ_MAX, PulsarBroker
from elanus.wal.mq.pulsar_admin import SUBSCRIPTION
from elanus.wal.mq.pulsar_settings import PulsarLocation
from tests.wal.broker_losses import report_retention, survive_loss
from tests.wal.log_harness import BrokerHarness

ADDRESSES = os.environ.get("ELANUS_PULSAR", "").split()

pytestmark = pytest.mark.broker("ELANUS_PULSAR")


connections: list[PulsarBroker] = []
"""Includes the connections of crashed processes, which nothing else closes."""


class PulsarHarness(BrokerHarness):
    """A log on its own topics."""

    def __init__(self, runtime: Runtime) -> None:
        self.location = location = PulsarLocation(
            service_url=ADDRESSES[0],
            admin_url=ADDRESSES[1],
            namespace="public/default",
            prefix=f"test-{runtime.random.token()}",
        )

        def connect() -> PulsarBroker:
            connections.append(PulsarBroker(runtime, location))
            return connections[-1]

        super().__init__(runtime, connect)


def on_pulsar(test: Callable[[PulsarHarness], Awaitable[None]]) -> None:
    """Run a test on its own log."""
    failures: list[object] = []

    async def main() -> None:
        runtime = real_runtime(lambda *failure: failures.append(failure))
        await test(PulsarHarness(runtime))
        await runtime.stop_tasks()
        runtime.close()

    asyncio.run(main())
    assert not failures


@pytest.mark.parametrize("case", [*CASES, *wal_follower.CASES], ids=case_name)
def test_the_log_suite(case: Case) -> None:
    on_pulsar(case)


async def ask(harness: PulsarHarness, method: str, what: str, body: bytes | None = None) -> None:
    """Call Pulsar's admin API on the topic."""
    url = f"{ADDRESSES[1]}/admin/v2/persistent/{harness.location.topic(PCHANNEL)}/{what}"
    url = url.replace("/?", "?")
    request = urllib.request.Request(url, body, {"Content-Type": "application/json"}, method=method)
    await asyncio.to_thread(lambda: urllib.request.urlopen(request).close())


async def an_unload_loses_nothing(harness: PulsarHarness) -> None:
    """After an unload, clients reconnect, the topic continues in a new ledger, and messages in flight are resent.

    In one or two of a hundred unloads on a busy broker, Pulsar's client hangs until its send timeout. That ends the
    writer, and the next owner continues with everything that was acknowledged.
    """
    follower = harness.log.follow(PCHANNEL, ORIGIN)
    acknowledged: list[Entry] = []
    outlived = 0
    for term in (1, 2, 3):
        writer = await harness.log.open(PCHANNEL, term, ORIGIN, confirmed)
        batches = [b"%d" % number for number in range(120)]
        flying = [asyncio.ensure_future(writer.append([batch])) for batch in batches[:100]]
        await asyncio.sleep(0.02)
        await ask(harness, "PUT", "unload")
        flying += [asyncio.ensure_future(writer.append([batch])) for batch in batches[100:]]
        responses = await asyncio.gather(*flying, return_exceptions=True)
        assert {type(response) for response in responses} <= {Position, OutcomeUnknownError, StorageError}
        known = [response for response in responses if isinstance(response, Position)]
        counted = entries(term, [[batch] for batch in batches[: len(known)]])
        assert known == [position for position, _ in counted]
        acknowledged += counted
        outlived += known == responses
    assert outlived
    found: list[Entry] = []
    while not await follower.at_end():
        found += [(position, bytes(record)) for position, record in await follower.next()]
    assert found == await everything(harness.log)
    assert [entry for entry in found if entry in acknowledged] == acknowledged
    await follower.close()


async def large_records_go_in_parts(harness: PulsarHarness) -> None:
    writer = await harness.log.open(PCHANNEL, 1, ORIGIN, confirmed)
    batches = [[os.urandom(size)] for size in (MESSAGE_BYTES_MAX - 1, 12 << 20, MESSAGE_BYTES_MAX + 1)]
    await asyncio.gather(*map(writer.append, batches))
    await harness.restart()
    await harness.log.open(PCHANNEL, 2, ORIGIN, confirmed)
    assert await everything(harness.log) == entries(1, batches)


async def a_follower_that_was_overtaken_says_so(harness: PulsarHarness) -> None:
    """Pulsar's own reader would silently skip the gap."""
    writer = await harness.log.open(PCHANNEL, 1, ORIGIN, confirmed)
    follower = harness.log.follow(PCHANNEL, ORIGIN)
    await writer.append([b"first"])
    assert [bytes(record) for _, record in await follower.next()] == [b"first"]
    for number in range(4):
        for _ in range(MESSAGES_READ_MAX):
            await writer.append([b"%d" % number])
        await ask(harness, "PUT", "unload")
    await harness.log.truncate(PCHANNEL, writer.end)
    await ask(harness, "POST", "trim")
    with pytest.raises(TruncatedError):
        for _ in range(5 * MESSAGES_READ_MAX):
            await follower.next()


async def a_topic_that_may_forget_is_refused(harness: PulsarHarness) -> None:
    await harness.log.open(PCHANNEL, 1, ORIGIN, confirmed)
    await ask(harness, "POST", "messageTTL?messageTTL=3600")
    await harness.restart()
    with pytest.raises(UnsafeTopicError, match="set messageTTL to 0"):
        await harness.log.open(PCHANNEL, 2, ORIGIN, confirmed)


async def a_topic_that_was_written_to_without_us_is_refused(harness: PulsarHarness) -> None:
    """Without our subscription, Pulsar may have deleted some of its messages."""
    writer = await harness.log.open(PCHANNEL, 1, ORIGIN, confirmed)
    await writer.append([b"x"])
    await ask(harness, "DELETE", f"subscription/{SUBSCRIPTION}")
    await harness.restart()
    with pytest.raises(UnsafeTopicError, match=SUBSCRIPTION):
        await harness.log.open(PCHANNEL, 2, ORIGIN, confirmed)


async def a_deleted_topic_is_found(harness: PulsarHarness) -> None:
    await survive_loss(harness, lambda _: ask(harness, "DELETE", "?force=true"))


async def a_cleared_backlog_is_found(harness: PulsarHarness) -> None:
    await survive_loss(harness, lambda _: ask(harness, "POST", f"subscription/{SUBSCRIPTION}/skip_all"))


async def an_expiry_on_a_topic_in_use_is_only_reported(harness: PulsarHarness) -> None:
    await report_retention(harness, lambda: ask(harness, "POST", "messageTTL?messageTTL=3600"), "set messageTTL to 0")


async def a_quota_that_holds_producers_is_only_reported(harness: PulsarHarness) -> None:
    async def set_quota() -> None:
        quota = b'{"limitTime": 3600, "policy": "producer_request_hold"}'
        await ask(harness, "POST", "backlogQuota?backlogQuotaType=message_age", quota)

    await report_retention(harness, set_quota, "remove the backlog quota message_age")
    await harness.restart()
    await harness.log.open(PCHANNEL, 3, ORIGIN, confirmed)  # As a new store would.


async def marks_in_a_new_ledger_are_no_loss(harness: PulsarHarness) -> None:
    writer = await harness.log.open(PCHANNEL, 1, ORIGIN, confirmed)
    await writer.append([b"old"])
    await ask(harness, "PUT", "unload")
    await harness.log.check_appends([PCHANNEL])
    assert not await harness.log.find_loss(PCHANNEL)
    await writer.append([b"new"])


STORIES = [
    a_quota_that_holds_producers_is_only_reported,
    marks_in_a_new_ledger_are_no_loss,
    a_deleted_topic_is_found,
    a_cleared_backlog_is_found,
    an_expiry_on_a_topic_in_use_is_only_reported,
    an_unload_loses_nothing,
    large_records_go_in_parts,
    a_follower_that_was_overtaken_says_so,
    a_topic_that_may_forget_is_refused,
    a_topic_that_was_written_to_without_us_is_refused,
]


@pytest.mark.parametrize("story", STORIES, ids=case_name)
def test_pulsar_specific_scenario(story: Callable[[PulsarHarness], Awaitable[None]]) -> None:
    on_pulsar(story)
