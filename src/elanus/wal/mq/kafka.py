"""The Kafka adapter of the message queue WAL, built on confluent-kafka.

One producer serves all topics of the process. Delivery reports arrive only during a poll, so an I/O thread polls while
messages are in flight. A fatal error ends the producer for all topics, and the next append creates a new one. By then
every writer that had messages in flight has failed.

Consumers prefetch on their own threads and are polled without blocking, so a follower occupies no thread. Two consumer
defaults are overridden: a deleted offset must be an error and not a jump to the end, and other clients' transactions
must not be waited for.

Topics are created with the configuration that durability needs, and existing ones are checked for it.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from elanus.base.errors import (
    ElanusError,
    OutcomeUnknownError,
    OverloadedError,
    StorageError,
    UnavailableError,
    suppress_transient,
)
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.retry import retry
from elanus.objects.remote import MissingLibraryError, StoreRefusesError
from elanus.wal.log import TruncatedError
from elanus.wal.mq.client import FirstMessage, Offset, UnsafeTopicError

REPLICAS: Final = 3
COPIES_MIN: Final = 2
"""Number of brokers that must have a message before it is acknowledged."""
_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,200}")
CLIENT_PROPERTIES: Final = (
    "security.protocol",
    "sasl.mechanism",
    "sasl.username",
    "sasl.password",
    "sasl.oauthbearer.method",
    "sasl.oauthbearer.client.id",
    "sasl.oauthbearer.client.secret",
    "sasl.oauthbearer.scope",
    "sasl.oauthbearer.token.endpoint.url",
    "ssl.ca.location",
    "ssl.certificate.location",
    "ssl.key.location",
    "ssl.key.password",
)
"""The librdkafka connection properties that can be set through the environment."""

REQUIRED_TOPIC_SETTINGS: Final = {
    "cleanup.policy": "delete",
    "retention.ms": "-1",
    "retention.bytes": "-1",
    "unclean.leader.election.enable": "false",
}
"""Required topic settings. With other values a topic can lose acknowledged records."""
_REDPANDA_REQUIRED: Final = {
    name: REQUIRED_TOPIC_SETTINGS[name] for name in ("cleanup.policy", "retention.ms", "retention.bytes")
}
"""Redpanda has no unclean leader election, and does not report that setting."""


_RETENTION_SETTINGS: Final = {name: REQUIRED_TOPIC_SETTINGS[name] for name in ("retention.ms", "retention.bytes")}


class KafkaLocation(msgspec.Struct, frozen=True, kw_only=True):
    """The address of the WAL's Kafka topics. `options` are librdkafka connection properties."""

    servers: str
    """HOST:PORT[,HOST:PORT…]"""
    prefix: str
    options: Mapping[str, str] = {}

    def topic(self, pchannel: str) -> str:
        """Return the name of a pchannel's topic."""
        return f"{self.prefix}-{pchannel}"


def is_prefix(prefix: str) -> bool:
    """Return whether this is a valid topic name prefix."""
    return _NAME.fullmatch(prefix) is not None


def client_options(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the client properties set in the environment; KAFKA_SASL_USERNAME sets sasl.username."""
    named = {name: "KAFKA_" + name.upper().replace(".", "_") for name in CLIENT_PROPERTIES}
    return {name: environment[variable] for name, variable in named.items() if environment.get(variable)}


def new_topic(brokers: int) -> tuple[int, dict[str, str]]:
    """Return the replication factor and settings for a new topic on a cluster of this many brokers."""
    replicas = min(REPLICAS, brokers)
    copies = {"min.insync.replicas": str(min(COPIES_MIN, replicas))}
    if replicas == 1:
        copies["flush.messages"] = "1"
    # With CreateTime, Kafka rejects records from a client whose clock is ahead.
    return replicas, {**REQUIRED_TOPIC_SETTINGS, **copies, "message.timestamp.type": "LogAppendTime"}


def unsafe_settings(replicas: int, settings: Mapping[str, Any]) -> list[str]:
    """Return the changes that the operator must make before a topic with these settings is safe."""
    is_redpanda = any(name.startswith("redpanda.") for name in settings)
    required = _REDPANDA_REQUIRED if is_redpanda else REQUIRED_TOPIC_SETTINGS
    found = _list_changes(required, settings)
    if is_redpanda:
        # Redpanda acknowledges what a Raft majority has synced to disk, unless write caching is on.
        if settings.get("write.caching") not in (None, "false", "disabled"):
            found.append(f"write.caching=false (now {settings['write.caching']})")
        return found
    copies = int(settings.get("min.insync.replicas") or 1)
    synced = settings.get("flush.messages") == "1"
    # A broker acknowledges from its page cache, so a second machine must have the message or it must be synced.
    if replicas < COPIES_MIN and not synced:
        found.append(f"a replication factor of {REPLICAS} (now {replicas}), or flush.messages=1 on a single broker")
    if replicas >= COPIES_MIN and copies < COPIES_MIN and not synced:
        found.append(f"min.insync.replicas={COPIES_MIN} (now {copies})")
    return found


def _list_changes(required: Mapping[str, str], settings: Mapping[str, Any]) -> list[str]:
    return [
        f"{name}={value} (now {settings.get(name)})" for name, value in required.items() if settings.get(name) != value
    ]


APPEND_WITHIN_S: Final = 60.0
"""Delivery timeout. A message that is unacknowledged after it ends its writer."""
CALL_WITHIN_S: Final = 15.0
MESSAGE_BYTES_MAX: Final = 999_000
"""The largest message that the client sends with its default settings."""
ENVELOPE_BYTES: Final = 512
"""Upper bound on Kafka's overhead per message, which counts towards a topic's size limit."""
MESSAGES_READ_MAX: Final = 512
READ_AHEAD_KBYTES: Final = 16 * 1024
IDLE_CONSUMERS_MAX: Final = 4
POLL_S: Final = 0.001
POLL_MAX_S: Final = 0.02
_POLLING_S: Final = 0.1
_MISSING: Final = "UNKNOWN_TOPIC_OR_PART"
_VISIBLE_WITHIN_S: Final = 10.0
_VISIBLE_PAUSE_S: Final = 0.1


def _library() -> Any:
    try:
        import confluent_kafka
        import confluent_kafka.admin
    except ImportError:
        raise MissingLibraryError("kafka:// needs the library confluent-kafka: pip install 'elanus[kafka]'") from None
    return confluent_kafka


class KafkaBroker:
    """A `Broker` for a Kafka cluster. It makes no request until the first topic is needed.

    Raises MissingLibraryError if confluent-kafka is not installed, and StoreRefusesError if the options are invalid.
    """

    def __init__(self, runtime: Runtime, location: KafkaLocation, *, call_within_s: float = CALL_WITHIN_S) -> None:
        self.runtime = runtime
        self.library = library = _library()
        self._location = location
        self._call_within_s = call_within_s
        self._last_error = ""
        """The client's last error callback. Errors of individual calls rarely give the cause."""
        self._common = {
            "bootstrap.servers": location.servers,
            "client.id": "elanus",
            "log_level": 0,
            "error_cb": self._on_error,
            "reconnect.backoff.max.ms": 1000,  # the default delays reconnecting by up to 10 s
            **location.options,
        }
        try:
            self.admin = library.admin.AdminClient(self._common)
        except library.KafkaException as error:
            raise StoreRefusesError(f"kafka://{location.servers}: {error.args[0].str()}") from None
        self._sender: _Sender | None = None
        self._idle: list[Any] = []

    async def topic(self, pchannel: str) -> KafkaTopic:
        """Return a pchannel's topic. Its configuration is checked on every call, since it may have changed."""
        return await self._open_topic(pchannel, accepts_retention=False)

    async def topic_in_use(self, pchannel: str) -> KafkaTopic:
        return await self._open_topic(pchannel, accepts_retention=True)

    async def _open_topic(self, pchannel: str, *, accepts_retention: bool) -> KafkaTopic:
        name = self._location.topic(pchannel)
        try:
            description = await self.describe(name)
        except KafkaError as error:
            if error.name != _MISSING:
                raise
            await self._create(name)
            description = await self._describe_new(name)
        partitions = description.partitions
        if len(partitions) != 1:
            raise UnsafeTopicError(f"{name}: has {len(partitions)} partitions; the log needs a topic of one")
        settings = await self.read_settings(name)
        if accepts_retention:
            settings |= _RETENTION_SETTINGS
        if wrong := unsafe_settings(len(partitions[0].replicas), settings):
            raise UnsafeTopicError(f"{name}: may lose acknowledged writes. Give the topic {'; '.join(wrong)}")
        message_bytes_max = min(MESSAGE_BYTES_MAX, int(settings["max.message.bytes"]) - ENVELOPE_BYTES)
        return KafkaTopic(self, name, message_bytes_max, str(description.topic_id))

    async def read_settings(self, name: str) -> dict[str, Any]:
        """Return a topic's configuration. Raises StorageError."""
        admin = self.library.admin
        resource = admin.ConfigResource(admin.ConfigResource.Type.TOPIC, name)
        entries = await self.await_result(self.admin.describe_configs([resource])[resource])
        return {key: entry.value for key, entry in entries.items()}

    async def describe(self, name: str) -> Any:
        """Return a topic's id and partitions, with a request that does not auto-create it. Raises StorageError."""
        return await self.await_result(self.admin.describe_topics(self.library.TopicCollection([name]))[name])

    async def _create(self, name: str) -> None:
        replicas, settings = new_topic(len((await self.await_result(self.admin.describe_cluster())).nodes))
        requested = self.library.admin.NewTopic(name, 1, replicas, config=settings)
        try:
            await self.await_result(self.admin.create_topics([requested])[name])
        except KafkaError as error:
            if error.name == "TOPIC_ALREADY_EXISTS":
                return
            settings_text = ", ".join(f"{key}={value}" for key, value in settings.items())
            raise StorageError(
                f"{name}: the topic could not be created ({error.message}). Create it with one partition, "
                f"a replication factor of {replicas}, and {settings_text}"
            ) from None

    async def _describe_new(self, name: str) -> Any:
        """Wait for a new topic to become visible to the brokers, and describe it."""
        clock = self.runtime.clock
        return await retry(
            clock,
            partial(self.describe, name),
            Backoff.fixed(_VISIBLE_PAUSE_S),
            on=KafkaError,
            only_if=lambda error: error.name == _MISSING,
            deadline_s=clock.monotonic_s() + _VISIBLE_WITHIN_S,
        )

    # --- admin responses --------------------------------------------------------------------------------------------
    async def await_result(self, future: Any) -> Any:
        """Await a future of the admin client. Raises KafkaError, or StorageError on a timeout."""
        try:
            return await self.runtime.tasks.timeout(self._call_within_s, _result(future))
        except TimeoutError:
            raise StorageError(f"kafka://{self._location.servers}: no answer{self._cause()}") from None
        except self.library.KafkaException as error:
            raise self.error(error.args[0]) from None

    def error(self, error: Any) -> KafkaError:
        """Convert a client error to a KafkaError."""
        why = self._cause() if error.code() < 0 else ""
        return KafkaError(f"kafka://{self._location.servers}: {error.str()}{why}", error.name())

    def _cause(self) -> str:
        """Return the last connection error, such as a rejected password, as a suffix for a message."""
        self.admin.poll(0)  # error callbacks run only during a poll
        return f" ({self._last_error})" if self._last_error else ""

    def _on_error(self, error: Any) -> None:
        # "All brokers are down" follows every specific error, and must not replace it.
        if error.name() != "_ALL_BROKERS_DOWN" or not self._last_error:
            self._last_error = error.str()

    # --- shared producer and consumers ------------------------------------------------------------------------------
    def send(self, topic: str, message: bytes) -> asyncio.Future[Offset | None]:
        """Append to a topic."""
        if self._sender is None or self._sender.ended:
            self._sender = _Sender(self, self._common)
        return self._sender.send(topic, message)

    def take_consumer(self) -> Any:
        """Return an unassigned consumer, from the pool if possible."""
        if self._idle:
            return self._idle.pop()
        settings = {
            "group.id": "elanus",  # required but unused: no offsets are committed
            "enable.auto.commit": False,
            "auto.offset.reset": "error",
            "isolation.level": "read_uncommitted",
            "queued.max.messages.kbytes": READ_AHEAD_KBYTES,
            "fetch.queue.backoff.ms": 5,  # by default a full queue stops fetching for a second
            "fetch.error.backoff.ms": 50,
        }
        return self.library.Consumer(self._common | settings)

    async def give_back(self, consumer: Any) -> None:
        """Return a consumer to the pool, or close it if the pool is full."""
        consumer.unassign()
        if len(self._idle) < IDLE_CONSUMERS_MAX:
            self._idle.append(consumer)
        else:
            with suppress_transient():
                await self.runtime.compute.run_io(consumer.close)


class KafkaError(StorageError):
    """An error from Kafka or its client. `name` is librdkafka's name for it."""

    def __init__(self, message: str, name: str) -> None:
        super().__init__(message)
        self.name = name


async def _result(future: Any) -> Any:
    return await asyncio.wrap_future(future)


def _is_fatal(error: Any) -> bool:
    return bool(error.fatal() or error.name() == "_FATAL")


class _Sender:
    """A producer, polled while messages are in flight."""

    def __init__(self, broker: KafkaBroker, common: dict[str, Any]) -> None:
        self.ended = False
        """Whether a fatal error has ended the producer."""
        self._broker = broker
        self._in_flight: set[asyncio.Future[Offset | None]] = set()
        self._polling = False
        settings = {
            "acks": "all",
            "enable.idempotence": True,
            "allow.auto.create.topics": False,  # a deleted topic would come back with the broker's unsafe defaults
            "topic.metadata.propagation.max.ms": 5000,  # by default an append to a deleted topic waits for 30 s
            "linger.ms": 0,
            "batch.num.messages": 1,  # the topic's size limit applies to a whole producer batch
            "message.timeout.ms": int(APPEND_WITHIN_S * 1000),
        }
        self._producer = broker.library.Producer(common | settings)

    def send(self, topic: str, message: bytes) -> asyncio.Future[Offset | None]:
        loop = asyncio.get_running_loop()
        ack: asyncio.Future[Offset | None] = loop.create_future()

        def delivered(error: Any, sent: Any) -> None:  # runs on the polling thread
            loop.call_soon_threadsafe(self._settle, ack, error, sent.offset())

        try:
            self._producer.produce(topic, message, partition=0, on_delivery=delivered)
        except (self._broker.library.KafkaException, BufferError) as error:
            self.ended = self.ended or (not isinstance(error, BufferError) and _is_fatal(error.args[0]))
            ack.set_exception(StorageError(f"{topic}: {error}"))
            return ack
        self._in_flight.add(ack)
        if not self._polling:
            self._polling = True
            self._broker.runtime.tasks.spawn(self._poll(), name="kafka answers")
        return ack

    async def _poll(self) -> None:
        try:
            while self._in_flight:
                try:
                    await self._broker.runtime.compute.run_io(self._producer.poll, _POLLING_S)
                except OverloadedError:
                    await self._broker.runtime.clock.sleep(_POLLING_S)
                except self._broker.library.KafkaException as error:  # how the library reports a fatal error
                    self.ended = True
                    for ack in tuple(self._in_flight):
                        self._settle(ack, error.args[0], -1)
        finally:
            self._polling = False

    def _settle(self, ack: asyncio.Future[Offset | None], error: Any, offset: int) -> None:
        self._in_flight.discard(ack)
        self.ended = self.ended or (error is not None and _is_fatal(error))
        if ack.done():
            return
        if error is not None:
            ack.set_exception(OutcomeUnknownError(self._broker.error(error).message))
        else:
            ack.set_result(Offset(0, offset) if offset >= 0 else None)


class KafkaTopic:
    """A `Topic` backed by a single-partition Kafka topic."""

    def __init__(self, broker: KafkaBroker, name: str, message_bytes_max: int, topic_id: str = "") -> None:
        self.name = name
        self.message_bytes_max = message_bytes_max
        self._broker = broker
        self._topic_id = topic_id
        """A topic that is created again gets another one."""

    def append(self, message: bytes) -> asyncio.Future[Offset | None]:
        return self._broker.send(self.name, message)

    async def beginning(self) -> FirstMessage:
        offset = await self._find_offset(self._broker.library.admin.OffsetSpec.earliest())
        return FirstMessage(offset, cut=offset.number > 0)

    async def bounds(self) -> tuple[Offset, Offset] | None:
        try:
            description = await self._broker.describe(self.name)
        except KafkaError as error:
            if error.name == _MISSING:
                return None
            raise
        if self._topic_id and str(description.topic_id) != self._topic_id:
            return None
        spec = self._broker.library.admin.OffsetSpec
        return await self._find_offset(spec.earliest()), await self._find_offset(spec.latest())

    async def unsafe_retention(self) -> str:
        settings = await self._broker.read_settings(self.name)
        changes = _list_changes({"cleanup.policy": "delete", **_RETENTION_SETTINGS}, settings)
        return f"Kafka deletes its records: give the topic {'; '.join(changes)}" if changes else ""

    async def _find_offset(self, spec: Any) -> Offset:
        partition = self._partition()
        request = self._broker.admin.list_offsets({partition: spec})
        number = (await self._broker.await_result(request[partition])).offset
        if number < 0:  # The client reports this, and no error, if its request to the partition's leader has failed.
            raise StorageError(f"{self.name}: the partition's leader has not reported its offsets")
        return Offset(0, number)

    def read(self, start: Offset) -> KafkaReader:
        return KafkaReader(self._broker, self._partition(start.number))

    async def truncate(self, before: Offset) -> None:
        partition = self._partition(before.number)
        await self._broker.await_result(self._broker.admin.delete_records([partition])[partition])

    def _partition(self, *offset: int) -> Any:
        return self._broker.library.TopicPartition(self.name, 0, *offset)


class KafkaReader:
    """A `TopicReader` backed by a Kafka consumer."""

    def __init__(self, broker: KafkaBroker, start: Any) -> None:
        self._broker = broker
        self._name = start.topic
        self._consumer = broker.take_consumer()
        self._consumer.assign([start])
        self._failure: ElanusError | None = None
        """Raised after the messages that preceded it. The client reports an error once, and then stops fetching."""

    async def next(self) -> Sequence[tuple[Offset, bytes]]:
        pause_s, backoff = 0.0, Backoff(None, POLL_S, POLL_MAX_S)
        while self._failure is None:
            # Yield even if messages are available: a replay must not block the event loop.
            await self._broker.runtime.clock.sleep(pause_s)
            if self._consumer is None:
                raise UnavailableError(f"{self._name}: the reader was closed")
            found = []
            for message in self._consumer.consume(MESSAGES_READ_MAX, 0):
                if message.error() is None:
                    found.append((Offset(0, message.offset()), message.value()))
                elif failure := self._failure_of(message.error()):
                    self._failure = failure
                    break
            if found:
                return found
            pause_s = backoff.next_s()
        raise self._failure

    def _failure_of(self, error: Any) -> ElanusError | None:
        """Convert a consumer error. Return None if the client recovers from it by itself."""
        if error.name() in ("_AUTO_OFFSET_RESET", _MISSING):
            return TruncatedError(f"{self._name}: {error.str()}")
        if not error.retriable() and not error.name().startswith("_"):
            return self._broker.error(error)
        return None

    async def close(self) -> None:
        consumer, self._consumer = self._consumer, None
        if consumer is not None:
            await self._broker.give_back(consumer)
