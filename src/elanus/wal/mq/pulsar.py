"""The log's topics on Apache Pulsar, by pulsar-client: `topic.Broker` for `wal.broker`.

What the library does otherwise than `topic` promises, and is made good here:
- It goes on with later messages after one has failed: a failure ends the producer, and the next append makes another.
- Its reader silently passes over what was deleted: wherever messages do not follow each other directly, the topic is
  asked what it still has.
- What is created while the topic moves to another broker may hang: it is tried again.
- Its asyncio form ends the whole process when an answer comes after the loop has closed, and loses a message when a
  read is cancelled. So the other form is taken: appends are answered by callbacks, and readers, which fetch ahead on
  threads of their own, are asked without waiting.
- A process that ends with an open client aborts: the client is shut down with its broker, at the latest at exit.
"""

from __future__ import annotations

import asyncio
import os
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar

from elanus.base.errors import ElanusError, OutcomeUnknownError, StorageError, if_possible
from elanus.base.limits import MIB
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Runtime
from elanus.objects.remote import MissingLibraryError
from elanus.wal.log import TruncatedError
from elanus.wal.mq.client import Beginning, Offset
from elanus.wal.mq.pulsar_admin import PulsarAdmin, read_token
from elanus.wal.mq.pulsar_settings import PulsarLocation

T = TypeVar("T")

MESSAGE_BYTES_MAX: Final = 1 * MIB
"""Below Pulsar's own limit, which is 5 MiB unless it was changed."""
MESSAGES_READ_MAX: Final = 64
"""At once; as many are fetched ahead."""
APPEND_WITHIN_S: Final = 60
"""A message whose fate is unknown after this ends its writer."""
CREATE_WITHIN_S: Final = 30.0
"""For a producer or a reader."""
POLL_S: Final = 0.001
POLL_MAX_S: Final = 0.02
_CREATE_ONCE_S: Final = 3
_BACKOFF_S: Final = 0.05
_BACKOFF_MAX_S: Final = 1.0


class PulsarBroker:
    """`topic.Broker` on the topics of a namespace."""

    def __init__(self, runtime: Runtime, location: PulsarLocation) -> None:
        """MissingLibraryError; StoreRefusesError: a file of the location is not there, or not right."""
        self._runtime = runtime
        self._location = location
        self._admin = PulsarAdmin(runtime, location)
        self._client = _Client(runtime, location)
        self._topics: dict[str, PulsarTopic] = {}
        weakref.finalize(self, self._client.shutdown)

    async def topic(self, pchannel: str) -> PulsarTopic:
        """See Broker."""
        if pchannel not in self._topics:
            path = self._location.topic(pchannel)
            await self._admin.make_topic(path)
            self._topics.setdefault(pchannel, PulsarTopic(self._runtime, self._client, self._admin, path))
        return self._topics[pchannel]


class PulsarTopic:
    """`topic.Topic` on a topic without partitions."""

    message_bytes_max = MESSAGE_BYTES_MAX

    def __init__(self, runtime: Runtime, client: _Client, admin: PulsarAdmin, path: str) -> None:
        self.name = f"persistent://{path}"
        self._runtime = runtime
        self._client = client
        self._admin = admin
        self._path = path
        self._producer: Any = None
        self._connecting = False
        self._unsent: deque[tuple[bytes, asyncio.Future[Offset | None]]] = deque()
        """Messages that wait for a producer."""

    def append(self, message: bytes) -> asyncio.Future[Offset | None]:
        """See Topic."""
        answer: asyncio.Future[Offset | None] = asyncio.get_running_loop().create_future()
        self._unsent.append((message, answer))
        if self._producer is not None:
            self._send_all()
        elif not self._connecting:
            self._connecting = True
            self._runtime.tasks.spawn(self._connect(), name=f"connect {self.name}")
        return answer

    async def beginning(self) -> Beginning:
        """See Topic."""
        return await self._admin.beginning(self._path)

    def read(self, start: Offset) -> PulsarReader:
        """See Topic."""
        return PulsarReader(self._runtime, self._client, self, start)

    async def truncate(self, before: Offset) -> None:
        """See Topic."""
        await self._admin.truncate(self._path, before)

    async def check_kept(self, start: Offset) -> None:
        """TruncatedError if messages from `start` on may have been deleted."""
        first = await self._admin.first_kept(self._path)
        if start < first:
            raise TruncatedError(f"{self.name}: messages from {start} to {first} were deleted")

    async def _connect(self) -> None:
        failure: ElanusError = StorageError(f"{self.name}: connecting was interrupted")
        try:
            self._producer = await self._client.producer(self.name)
        except ElanusError as error:
            failure = error
        finally:
            self._connecting = False
            if self._producer is None:
                while self._unsent:
                    _settle(self._unsent.popleft()[1], failure.copy())
        self._send_all()

    def _send_all(self) -> None:
        while self._unsent:
            self._send(self._producer, *self._unsent.popleft())

    def _send(self, producer: Any, message: bytes, answer: asyncio.Future[Offset | None]) -> None:
        loop = answer.get_loop()

        def answered(result: Any, found: Any) -> None:  # on a thread of the library, where an error ends the process
            with suppress(RuntimeError):  # the loop has closed
                loop.call_soon_threadsafe(self._answered, producer, answer, result, found)

        producer.send_async(message, answered)

    def _answered(self, producer: Any, answer: asyncio.Future[Offset | None], result: Any, found: Any) -> None:
        error = self._client.error(result, self.name)
        _settle(answer, error or _offset(found))
        if error is not None and self._producer is producer:
            self._producer = None
            self._runtime.tasks.spawn(self._client.end(producer, self.name), name=f"disconnect {self.name}")


class PulsarReader:
    """`topic.TopicReader`."""

    def __init__(self, runtime: Runtime, client: _Client, topic: PulsarTopic, start: Offset) -> None:
        self._runtime = runtime
        self._client = client
        self._topic = topic
        self._reader: Any = None
        self._closed = False
        self._next = start
        """There is no message between the last one read and this."""
        self._beyond: tuple[Offset, bytes] | None = None
        """The next message, if it does not stand there: some may be missing."""

    async def next(self) -> Sequence[tuple[Offset, bytes]]:
        """See TopicReader."""
        if self._reader is None:
            await self._client.reader(self._topic.name, self._next, self._keep)
        pause_s = 0.0
        while True:
            # Gives way also when messages are there: a replay must not hold the loop.
            await self._runtime.clock.sleep(pause_s)
            if self._beyond is not None:
                await self._topic.check_kept(self._next)
                self._next = self._beyond[0]
            found = self._take()
            if found:
                return found
            pause_s = min(max(POLL_S, 2 * pause_s), POLL_MAX_S)

    async def close(self) -> None:
        """See TopicReader."""
        self._closed = True
        reader, self._reader = self._reader, None
        if reader is not None:
            await self._client.end(reader, self._topic.name)

    def _keep(self, reader: Any) -> None:
        """On a thread, as whoever waits for the reader may be gone."""
        self._reader = reader
        if self._closed:
            reader.close()

    def _take(self) -> list[tuple[Offset, bytes]]:
        """What has come, up to a place where messages may be missing. StorageError."""
        found: list[tuple[Offset, bytes]] = []
        while len(found) < MESSAGES_READ_MAX:
            one, self._beyond = self._beyond or self._poll(), None
            if one is None:
                break
            if one[0] > self._next:
                self._beyond = one
                break
            if one[0] == self._next:  # else sent again after a reconnect
                found.append(one)
                self._next = Offset(one[0].run, one[0].number + 1)
        return found

    def _poll(self) -> tuple[Offset, bytes] | None:
        message = self._client.poll(self._reader)
        return None if message is None else (_offset(message.message_id()) or self._next, message.data())


class _Client:
    """pulsar-client, with errors of ours."""

    def __init__(self, runtime: Runtime, location: PulsarLocation) -> None:
        try:
            import pulsar
        except ImportError:
            raise MissingLibraryError(
                "pulsar:// needs the library pulsar-client: pip install 'elanus[pulsar]'"
            ) from None
        self._runtime = runtime
        self._pulsar = pulsar
        self._client = pulsar.Client(
            location.service_url,
            authentication=_authentication(pulsar, runtime, location),
            operation_timeout_seconds=_CREATE_ONCE_S,
            tls_trust_certs_file_path=location.authority or None,
            tls_validate_hostname=location.check_host,
            tls_certificate_file_path=location.certificate or None,
            tls_private_key_file_path=location.private_key or None,
            # It would write to standard output. What went wrong is told by its errors.
            logger=pulsar.FileLogger(pulsar.LoggerLevel.Error, os.devnull),
        )
        self.shutdown: Callable[[], None] = self._client.shutdown

    async def producer(self, topic: str) -> Any:
        """StorageError."""
        return await self._create(
            topic,
            lambda: self._client.create_producer(
                topic,
                send_timeout_millis=APPEND_WITHIN_S * 1000,
                max_pending_messages=0,  # bounded by who appends
                max_pending_messages_across_partitions=0,
            ),
        )

    async def reader(self, topic: str, start: Offset, keep: Callable[[Any], None]) -> None:
        """Give `keep` a reader whose first message stands at `start`, or is the next one after it. StorageError."""
        found = self._pulsar.MessageId(-1, *start, -1)
        await self._create(
            topic,
            lambda: keep(
                self._client.create_reader(
                    topic, found, receiver_queue_size=MESSAGES_READ_MAX, start_message_id_inclusive=True
                )
            ),
        )

    def poll(self, reader: Any) -> Any:
        """The next message, if it is there. StorageError."""
        try:
            return reader.read_next(0)
        except self._pulsar.Timeout:
            return None
        except self._pulsar.PulsarException as error:
            raise StorageError(f"{reader.topic()}: {error}") from None

    async def run(self, function: Callable[[], T], topic: str) -> T:
        """Call what blocks. StorageError."""
        try:
            return await self._runtime.compute.run_io(function)
        except self._pulsar.PulsarException as error:
            raise StorageError(f"{topic}: {error}") from None

    async def end(self, connected: Any, topic: str) -> None:
        """Close a producer or a reader that nobody needs any more; the broker ends what cannot be closed."""
        with if_possible():
            await self.run(connected.close, topic)

    def error(self, result: Any, topic: str) -> ElanusError | None:
        """What became of an append."""
        if result == self._pulsar.Result.Ok:
            return None
        if result == self._pulsar.Result.MessageTooBig:
            return StorageError(f"{topic}: takes no messages of {MESSAGE_BYTES_MAX} bytes: raise maxMessageSize")
        return OutcomeUnknownError(f"{topic}: {result.name}")

    async def _create(self, topic: str, create: Callable[[], T]) -> T:
        deadline_s = self._runtime.clock.monotonic_s() + CREATE_WITHIN_S
        backoff = Backoff(self._runtime.random, _BACKOFF_S, _BACKOFF_MAX_S)
        while True:
            try:
                return await self.run(create, topic)
            except StorageError:
                if self._runtime.clock.monotonic_s() >= deadline_s:
                    raise
            await self._runtime.clock.sleep(backoff.next_s())


def _authentication(pulsar: Any, runtime: Runtime, location: PulsarLocation) -> Any:
    if location.token or location.token_file:
        return pulsar.AuthenticationToken(lambda: read_token(runtime, location))
    if location.user:
        return pulsar.AuthenticationBasic(location.user, location.password)
    if location.certificate:
        return pulsar.AuthenticationTLS(location.certificate, location.private_key)
    return None


def _offset(found: Any) -> Offset | None:
    """Where a message stands; None for one that the broker took for a copy."""
    return None if found.entry_id() < 0 else Offset(found.ledger_id(), found.entry_id())


def _settle(answer: asyncio.Future[Offset | None], outcome: Offset | ElanusError | None) -> None:
    if answer.done():
        return
    if isinstance(outcome, ElanusError):
        answer.set_exception(outcome)
    else:
        answer.set_result(outcome)
