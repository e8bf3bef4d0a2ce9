"""How the Kafka and Pulsar adapters handle failures of their client libraries, which are scripted here."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from confluent_kafka import OFFSET_INVALID, KafkaError, KafkaException

from elanus.base.errors import OutcomeUnknownError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import SystemClock, real_runtime
from elanus.wal.log import TruncatedError
from elanus.wal.mq.client import Offset
from elanus.wal.mq.kafka import KafkaBroker, KafkaLocation, KafkaTopic, unsafe_settings
from elanus.wal.mq.pulsar import PulsarTopic
from elanus.wal.mq.pulsar_admin import PulsarAdmin
from elanus.wal.mq.pulsar_settings import PulsarLocation


class YieldingClock(SystemClock):
    """A clock whose sleep lasts one iteration of the event loop."""

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(0)


def run(scenario: Callable[[Runtime], Awaitable[None]]) -> None:
    """Run a scenario, and check that no background task has failed."""
    failures: list[object] = []

    async def main() -> None:
        runtime = real_runtime(lambda *failure: failures.append(failure))
        try:
            await asyncio.wait_for(scenario(replace(runtime, clock=YieldingClock())), 30)
        finally:
            await runtime.stop_tasks()
            runtime.close()

    asyncio.run(main())
    assert not failures


# --- Kafka ----------------------------------------------------------------------------------------------------------
@pytest.fixture(autouse=True)
def admin_errors(monkeypatch: pytest.MonkeyPatch) -> list[KafkaError]:
    """Replace the admin client by one that passes the errors in the returned list to its callback when polled."""
    errors: list[KafkaError] = []
    monkeypatch.setattr(
        "confluent_kafka.admin.AdminClient",
        lambda settings: SimpleNamespace(poll=lambda timeout: [settings["error_cb"](error) for error in errors]),
    )
    return errors


def kafka(runtime: Runtime) -> KafkaBroker:
    return KafkaBroker(runtime, KafkaLocation(servers="unused", prefix="p"), call_within_s=0.001)


def message(offset: int, error: KafkaError | None = None) -> Any:
    return SimpleNamespace(offset=lambda: offset, value=lambda: b"x", error=lambda: error)


def test_kafka_truncation_behind_prefetched_messages_is_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    batches = [[message(0), message(1), message(2, KafkaError(KafkaError._AUTO_OFFSET_RESET))]]
    consumer = SimpleNamespace(assign=lambda _: None, consume=lambda *_: batches.pop())
    monkeypatch.setattr("confluent_kafka.Consumer", lambda _: consumer)

    async def scenario(runtime: Runtime) -> None:
        reader = KafkaTopic(kafka(runtime), "t", 1000).read(Offset(0, 0))
        assert [offset.number for offset, _ in await reader.next()] == [0, 1]
        for _ in range(2):
            with pytest.raises(TruncatedError):
                await reader.next()

    run(scenario)


@pytest.mark.parametrize(("failing", "raised"), [("poll", OutcomeUnknownError), ("produce", StorageError)])
def test_kafka_producer_is_replaced_after_a_fatal_error(
    monkeypatch: pytest.MonkeyPatch, failing: str, raised: type[Exception]
) -> None:
    def fail(*arguments: object, **options: object) -> None:
        raise KafkaException(KafkaError(KafkaError._FATAL, "out of order sequence number"))

    def deliver(*arguments: object, on_delivery: Any, partition: int) -> None:
        on_delivery(None, message(7))

    broken = SimpleNamespace(**{"produce": lambda *_, **__: None, failing: fail})
    producers = [broken, SimpleNamespace(produce=deliver, poll=lambda _: 0)]
    monkeypatch.setattr("confluent_kafka.Producer", lambda _: producers.pop(0))

    async def scenario(runtime: Runtime) -> None:
        broker = kafka(runtime)
        with pytest.raises(raised, match="out of order"):
            await broker.send("t", b"lost")
        assert await broker.send("t", b"next") == Offset(0, 7)

    run(scenario)


def test_kafka_timeout_names_a_rejected_password(admin_errors: list[KafkaError]) -> None:
    admin_errors.append(KafkaError(KafkaError._AUTHENTICATION, "Invalid username or password"))
    admin_errors.append(KafkaError(KafkaError._ALL_BROKERS_DOWN, "1/1 brokers are down"))

    async def scenario(runtime: Runtime) -> None:
        with pytest.raises(StorageError, match="Invalid username or password"):
            await kafka(runtime).await_result(asyncio.get_running_loop().create_future())

    run(scenario)


def test_kafka_negative_offset_is_no_answer() -> None:
    def list_offsets(request: dict[Any, Any]) -> dict[Any, Future[Any]]:
        reply = Future[Any]()
        reply.set_result(SimpleNamespace(offset=OFFSET_INVALID))
        return dict.fromkeys(request, reply)

    async def scenario(runtime: Runtime) -> None:
        broker = KafkaBroker(runtime, KafkaLocation(servers="unused", prefix="p"))
        broker.admin.list_offsets = list_offsets
        with pytest.raises(StorageError, match="has not reported its offsets"):
            await KafkaTopic(broker, "t", 1000).beginning()

    run(scenario)


def test_redpanda_topic_is_judged_by_the_settings_that_redpanda_has() -> None:
    kafka_like = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}
    settings = {**kafka_like, "redpanda.remote.write": "false", "write.caching": "false"}
    assert unsafe_settings(3, settings) == unsafe_settings(1, settings) == []
    assert unsafe_settings(3, {**settings, "write.caching": "true"}) == ["write.caching=false (now true)"]
    assert unsafe_settings(3, {**settings, "retention.ms": "1000"}) == ["retention.ms=-1 (now 1000)"]
    assert len(unsafe_settings(3, kafka_like)) == 2


# --- Pulsar ---------------------------------------------------------------------------------------------------------
STATS = b'{"cursors": {"replay": {"markDeletePosition": "9:1"}}, "lastConfirmedEntry": "9:5"}'


def reply(status: int, body: bytes) -> bytes:
    return b"HTTP/1.1 %d Status\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body)


@pytest.mark.parametrize(
    "first",
    [reply(200, STATS)[:-5], reply(500, b"restarting")[:-5], b"HTT", reply(429, b""), reply(408, b"")],
    ids=["body cut", "error cut", "status line cut", "429", "408"],
)
def test_pulsar_admin_retries_incomplete_and_throttled_replies(first: bytes) -> None:
    def serve() -> None:
        for data in (first, reply(200, STATS)):
            with listener.accept()[0] as connection:
                connection.recv(65536)
                connection.sendall(data)

    async def scenario(runtime: Runtime) -> None:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        location = PulsarLocation(service_url="unused", admin_url=url, namespace="a/b", prefix="p")
        assert await PulsarAdmin(runtime, location).first_retained("a/b/t") == Offset(9, 2)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        run(scenario)


def test_pulsar_admin_requests_leave_the_shared_threads_free(monkeypatch: pytest.MonkeyPatch) -> None:
    may_answer = threading.Event()

    def answer_late(*_: object) -> Any:
        may_answer.wait(60)
        return SimpleNamespace(status=404)

    async def scenario(runtime: Runtime) -> None:
        location = PulsarLocation(service_url="unused", admin_url="unused", namespace="a/b", prefix="p")
        admin = PulsarAdmin(runtime, location)
        polls = asyncio.gather(*(admin.bounds("a/b/t") for _ in range(100)))
        await asyncio.sleep(0)
        await runtime.compute.run_io(bool)
        await runtime.compute.run_long_io(bool)
        may_answer.set()
        await polls

    monkeypatch.setattr(PulsarAdmin, "_request", answer_late)
    run(scenario)


class SilentProducers:
    """A Pulsar client whose producers answer only when the test says so."""

    def __init__(self, producers_max: int) -> None:
        self.sent: list[dict[bytes, Any]] = []
        """For each producer, the callbacks of its messages."""
        self.closed: list[int] = []
        self._producers_max = producers_max

    async def producer(self, topic: str) -> Any:
        if len(self.sent) == self._producers_max:
            raise StorageError("the broker is down")
        self.sent.append({})
        return SimpleNamespace(number=len(self.sent) - 1, send_async=self.sent[-1].__setitem__)

    async def end(self, producer: Any, topic: str) -> None:
        self.closed.append(producer.number)
        for callback in self.sent[producer.number].values():
            callback(OutcomeUnknownError("closed"), None)

    def error(self, result: Any, topic: str) -> Any:
        return result

    def acknowledge(self, producer: int) -> None:
        for entry, callback in enumerate(self.sent[producer].values()):
            callback(None, SimpleNamespace(ledger_id=lambda: producer, entry_id=lambda entry=entry: entry))


@pytest.mark.parametrize(("producers_max", "last"), [(9, 1), (1, 0)], ids=["replaced once", "broker down"])
def test_stalled_pulsar_producer(producers_max: int, last: int) -> None:
    async def scenario(runtime: Runtime) -> None:
        client: Any = SilentProducers(producers_max)
        topic = PulsarTopic(runtime, client, client, "a/b/t")
        responses = [topic.append(b"a"), topic.append(b"b")]
        for _ in range(50):  # many times the stall timeout
            await asyncio.sleep(0)
        responses.append(topic.append(b"c"))
        assert len(client.sent) == last + 1
        assert list(client.sent[last]) == [b"a", b"b", b"c"]
        assert client.closed == list(range(last))
        client.acknowledge(last)
        assert await asyncio.gather(*responses) == [Offset(last, entry) for entry in range(3)]

    run(scenario)
