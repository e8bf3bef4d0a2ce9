"""The WAL on a real Kafka. `make test-brokers` starts one, and ELANUS_KAFKA holds its address."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from elanus.base.errors import StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.model.channel import ORIGIN
from elanus.testing.conformance import wal_follower
from elanus.testing.conformance.cases import case_name
from elanus.testing.conformance.wal import CASES, PCHANNEL, Case, confirmed, entries, everything
from elanus.wal.mq.client import UnsafeTopicError
from elanus.wal.mq.kafka import KafkaBroker, KafkaLocation
from elanus.wal.mq.log import BrokerLog
from tests.wal.broker_losses import report_retention, survive_loss
from tests.wal.log_harness import BrokerHarness
from tests.wal.log_world import live

pytestmark = pytest.mark.broker("ELANUS_KAFKA")
SERVERS = os.environ.get("ELANUS_KAFKA", "")


def on_kafka(story: Callable[[Runtime, Callable[[], KafkaBroker]], Awaitable[None]]) -> None:
    """Run a scenario on its own topics."""
    failures: list[object] = []

    async def main() -> None:
        runtime = real_runtime(lambda *failure: failures.append(failure))
        location = KafkaLocation(servers=SERVERS, prefix=f"test-{runtime.random.token()}")
        await story(runtime, lambda: KafkaBroker(runtime, location))
        await runtime.stop_tasks()
        runtime.close()

    asyncio.run(main())
    assert not failures


@pytest.mark.parametrize("case", [*CASES, *wal_follower.CASES], ids=case_name)
def test_the_log_suite(case: Case) -> None:
    async def story(runtime: Runtime, connect: Callable[[], KafkaBroker]) -> None:
        await case(BrokerHarness(runtime, connect))

    on_kafka(story)


def test_nothing_acknowledged_is_lost_between_overlapping_owners() -> None:
    async def story(runtime: Runtime, connect: Callable[[], KafkaBroker]) -> None:
        # Time is real here, and an open may take seconds on a busy machine.
        world = await live(runtime, lambda runtime: BrokerLog(runtime, connect()), every_s=8.0)
        assert len(world.acked) > 30, "the world did some work"

    on_kafka(story)


async def set_topic(broker: KafkaBroker, name: str, value: str) -> None:
    """Change a setting of the log's topic."""
    topic = await broker.topic(PCHANNEL)
    admin = broker.library.admin
    entry = admin.ConfigEntry(name, value, incremental_operation=admin.AlterConfigOpType.SET)
    resource = admin.ConfigResource(admin.ConfigResource.Type.TOPIC, topic.name, incremental_configs=[entry])
    await broker.await_result(broker.admin.incremental_alter_configs([resource])[resource])


@pytest.mark.parametrize("message_bytes_max", [1_048_588, 100_000])
def test_large_records_are_chunked(message_bytes_max: int) -> None:
    """Runs at Kafka's default message limit, and at one below the client's request size."""

    async def story(runtime: Runtime, connect: Callable[[], KafkaBroker]) -> None:
        await set_topic(connect(), "max.message.bytes", str(message_bytes_max))
        log = BrokerLog(runtime, connect())
        writer = await log.open(PCHANNEL, 1, ORIGIN, confirmed)
        batches = [[os.urandom(size)] for size in (message_bytes_max, 10 * message_bytes_max, 1)]
        await asyncio.gather(*map(writer.append, batches))
        again = BrokerLog(runtime, connect())
        await again.open(PCHANNEL, 2, ORIGIN, confirmed)
        assert await everything(again) == entries(1, batches)

    on_kafka(story)


def test_topic_that_may_drop_messages_is_rejected() -> None:
    async def story(runtime: Runtime, connect: Callable[[], KafkaBroker]) -> None:
        await set_topic(connect(), "retention.ms", "1000")
        with pytest.raises(UnsafeTopicError, match=r"retention.ms=-1 \(now 1000\)"):
            await BrokerLog(runtime, connect()).open(PCHANNEL, 1, ORIGIN, confirmed)

    on_kafka(story)


def test_unreachable_broker_is_reported() -> None:
    """Uses a port that the test binds but does not listen on."""

    async def story(runtime: Runtime, _: Callable[[], KafkaBroker]) -> None:
        with socket.socket() as held:
            held.bind(("127.0.0.1", 0))
            location = KafkaLocation(servers=f"127.0.0.1:{held.getsockname()[1]}", prefix="x")
            with pytest.raises(StorageError, match=location.servers):
                await KafkaBroker(runtime, location, call_within_s=1.0).topic("p")

    on_kafka(story)


async def delete_topic(broker: KafkaBroker, name: str) -> None:
    await broker.await_result(broker.admin.delete_topics([name])[name])


async def delete_records(broker: KafkaBroker, name: str) -> None:
    partition = broker.library.TopicPartition(name, 0, broker.library.OFFSET_END)
    await broker.await_result(broker.admin.delete_records([partition])[partition])


@pytest.mark.parametrize("lose", [delete_topic, delete_records])
def test_a_loss_is_found_and_the_log_restarts(lose: Callable[[KafkaBroker, str], Awaitable[None]]) -> None:
    async def story(runtime: Runtime, connect: Callable[[], KafkaBroker]) -> None:
        await survive_loss(BrokerHarness(runtime, connect), lambda name: lose(connect(), name))

    on_kafka(story)


def test_lowered_retention_of_a_topic_in_use_is_only_reported() -> None:
    async def story(runtime: Runtime, connect: Callable[[], KafkaBroker]) -> None:
        lower = partial(set_topic, connect(), "retention.ms", "3600000")
        await report_retention(BrokerHarness(runtime, connect), lower, "retention.ms=-1 (now 3600000)")

    on_kafka(story)
