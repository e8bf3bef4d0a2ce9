"""The Apache Pulsar adapter of the message queue WAL, built on pulsar-client.

It works around these differences between the library and the interface in `client`:

- A producer continues with later messages after one has failed. So a failure closes the producer, and the next append
  creates a new one.
- After a topic is unloaded, a producer sometimes answers nothing until its send timeout. So a stalled producer is
  replaced, and its unacknowledged messages are sent again in order. Readers ignore the duplicates (`fencing`).
- A reader silently skips deleted messages. So at every gap in the offsets, we check what the topic still retains.
- Creating a producer or reader may hang while the topic moves to another broker, so it is retried.
- The asyncio API aborts the process if a reply arrives after the loop has closed, and loses a message when a read is
  cancelled. So we use the synchronous API: appends complete by callback, and readers, which prefetch on their own
  threads, are polled without blocking.
- A process that exits with an open client aborts. So the client is shut down with its broker, at the latest at exit.
"""

from __future__ import annotations

import asyncio
import os
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from elanus.base.errors import ElanusError, OutcomeUnknownError, StorageError, UnavailableError, suppress_transient
from elanus.base.limits import GIB, MIB
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.retry import retry
from elanus.objects.remote import MissingLibraryError
from elanus.wal.log import TruncatedError
from elanus.wal.mq.client import FirstMessage, Offset
from elanus.wal.mq.pulsar_admin import PulsarAdmin, read_token
from elanus.wal.mq.pulsar_settings import PulsarLocation

MESSAGE_BYTES_MAX: Final = 1 * MIB
"""Below Pulsar's own limit, which is 5 MiB by default."""
MESSAGES_READ_MAX: Final = 64
"""Messages per read, and size of the prefetch queue."""
APPEND_WITHIN_S: Final = 60
"""Send timeout. A message that is unacknowledged after it ends its writer."""
STALL_S: Final = 3.0
"""A producer is replaced when its oldest message stays unacknowledged for one to two times this long."""
CREATE_WITHIN_S: Final = 30.0
"""Retry deadline for creating a producer or a reader."""
POLL_S: Final = 0.001
POLL_MAX_S: Final = 0.02
_CREATE_ONCE_S: Final = 3
_BACKOFF_S: Final = 0.05
_BACKOFF_MAX_S: Final = 1.0


class PulsarBroker:
    """A `Broker` for the topics of a Pulsar namespace."""

    def __init__(self, runtime: Runtime, location: PulsarLocation, backlog_bytes: int = GIB) -> None:
        """Create the client. Raises MissingLibraryError, or StoreRefusesError if a TLS file is missing or invalid.

        `backlog_bytes` is how much a topic may have to retain.
        """
        self._backlog_bytes = backlog_bytes
        self._runtime = runtime
        self._location = location
        self._admin = PulsarAdmin(runtime, location)
        self._client = _Client(runtime, location)
        self._topics: dict[str, PulsarTopic] = {}
        weakref.finalize(self, self._client.shutdown)

    async def topic(self, pchannel: str) -> PulsarTopic:
        if pchannel not in self._topics:
            await self._admin.make_topic(self._location.topic(pchannel))
        return self._shared_topic(pchannel)

    async def topic_in_use(self, pchannel: str) -> PulsarTopic:
        await self._admin.subscribe(self._location.topic(pchannel), is_in_use=True)
        return self._shared_topic(pchannel)

    def _shared_topic(self, pchannel: str) -> PulsarTopic:
        if pchannel not in self._topics:
            path = self._location.topic(pchannel)
            self._topics[pchannel] = PulsarTopic(self._runtime, self._client, self._admin, path, self._backlog_bytes)
        return self._topics[pchannel]


@dataclass(slots=True)
class _Producer:
    """A producer of the library, and its unacknowledged messages in the order of sending."""

    handle: Any
    in_flight: dict[asyncio.Future[Offset | None], bytes] = field(default_factory=dict)


class PulsarTopic:
    """A `Topic` backed by a non-partitioned Pulsar topic."""

    message_bytes_max = MESSAGE_BYTES_MAX

    def __init__(
        self, runtime: Runtime, client: _Client, admin: PulsarAdmin, path: str, backlog_bytes: int = GIB
    ) -> None:
        self.name = f"persistent://{path}"
        self._runtime = runtime
        self._client = client
        self._admin = admin
        self._path = path
        self._backlog_bytes = backlog_bytes
        self._producer: _Producer | None = None
        self._connecting = False
        self._watching = False
        self._unsent: deque[tuple[bytes, asyncio.Future[Offset | None]]] = deque()
        """Messages that wait for a producer."""

    def append(self, message: bytes) -> asyncio.Future[Offset | None]:
        ack: asyncio.Future[Offset | None] = asyncio.get_running_loop().create_future()
        self._unsent.append((message, ack))
        if self._producer is not None:
            self._send_all()
        elif not self._connecting:
            self._connecting = True
            self._runtime.tasks.spawn(self._connect(), name=f"connect {self.name}")
        return ack

    async def beginning(self) -> FirstMessage:
        return await self._admin.beginning(self._path)

    async def bounds(self) -> tuple[Offset, Offset] | None:
        return await self._admin.bounds(self._path)

    async def unsafe_retention(self) -> str:
        return await self._admin.find_harmful_policy(self._path, self._backlog_bytes)

    def read(self, start: Offset) -> PulsarReader:
        return PulsarReader(self._runtime, self._client, self, start)

    async def truncate(self, before: Offset) -> None:
        await self._admin.truncate(self._path, before)

    async def check_retained(self, start: Offset) -> None:
        """Raise TruncatedError if messages from `start` on may have been deleted."""
        bounds = await self.bounds()
        if bounds is None:
            raise TruncatedError(f"{self.name}: the topic, or the subscription that keeps its messages, was deleted")
        if start < bounds[0]:
            raise TruncatedError(f"{self.name}: messages from {start} to {bounds[0]} were deleted")

    async def _connect(self) -> None:
        failure: ElanusError = StorageError(f"{self.name}: connecting was interrupted")
        try:
            self._producer = _Producer(await self._client.producer(self.name))
        except ElanusError as error:
            failure = error
        finally:
            self._connecting = False
            if self._producer is None:
                while self._unsent:
                    _settle(self._unsent.popleft()[1], failure.copy())
        self._send_all()

    def _send_all(self) -> None:
        while self._unsent and self._producer is not None:
            self._send(self._producer, *self._unsent.popleft())
        if not self._watching:
            self._watching = True
            self._runtime.tasks.spawn(self._watch(), name=f"watch {self.name}")

    def _oldest(self) -> asyncio.Future[Offset | None] | None:
        """Return the result of the oldest message in flight, if any."""
        return next(iter(self._producer.in_flight), None) if self._producer else None

    async def _watch(self) -> None:
        """Replace a stalled producer, once per stall: a broker that is merely slow gets the whole send timeout."""
        stalled = None
        try:
            while (oldest := self._oldest()) is not None:
                await self._runtime.clock.sleep(STALL_S)
                if oldest is self._oldest() and oldest is not stalled:
                    stalled = oldest
                    await self._replace_producer(oldest)
        finally:
            self._watching = False

    async def _replace_producer(self, oldest: asyncio.Future[Offset | None]) -> None:
        """Send the messages in flight with a new producer, unless the current one recovers in the meantime."""
        try:
            unused = await self._client.producer(self.name)
        except ElanusError:
            return  # the broker is unreachable; the current producer reports that at its send timeout
        if self._producer is not None and oldest is self._oldest():
            old, self._producer = self._producer, _Producer(unused)
            unused = old.handle
            for ack, message in old.in_flight.items():
                self._send(self._producer, message, ack)
            old.in_flight.clear()
        self._close(unused)

    def _close(self, handle: Any) -> None:
        self._runtime.tasks.spawn(self._client.end(handle, self.name), name=f"disconnect {self.name}")

    def _send(self, producer: _Producer, message: bytes, ack: asyncio.Future[Offset | None]) -> None:
        loop = ack.get_loop()

        def responded(result: Any, found: Any) -> None:  # on a library thread: an exception would abort
            with suppress(RuntimeError):  # the loop has closed
                loop.call_soon_threadsafe(self._on_ack, producer, ack, result, found)

        producer.in_flight[ack] = message
        producer.handle.send_async(message, responded)

    def _on_ack(self, producer: _Producer, ack: asyncio.Future[Offset | None], result: Any, found: Any) -> None:
        if producer.in_flight.pop(ack, None) is None:
            return  # the message was sent again, and that producer's result counts
        error = self._client.error(result, self.name)
        _settle(ack, error or _offset(found))
        if error is not None and self._producer is producer:
            self._producer = None
            self._close(producer.handle)


class PulsarReader:
    """A `TopicReader` backed by a Pulsar reader."""

    def __init__(self, runtime: Runtime, client: _Client, topic: PulsarTopic, start: Offset) -> None:
        self._runtime = runtime
        self._client = client
        self._topic = topic
        self._reader: Any = None
        self._closed = False
        self._next = start
        """The expected next offset: no message lies between the last one read and this."""
        self._beyond: tuple[Offset, bytes] | None = None
        """The next message, if it came after a gap in which messages may be missing."""

    async def next(self) -> Sequence[tuple[Offset, bytes]]:
        if self._reader is None and not self._closed:
            await self._client.reader(self._topic.name, self._next, self._keep)
        pause_s, backoff = 0.0, Backoff(None, POLL_S, POLL_MAX_S)
        while True:
            # Yield even if messages are available: a replay must not block the event loop.
            await self._runtime.clock.sleep(pause_s)
            if self._beyond is not None:
                await self._topic.check_retained(self._next)
                self._next = self._beyond[0]
            if self._closed:
                raise UnavailableError(f"{self._topic.name}: the reader was closed")
            found = self._take()
            if found:
                return found
            pause_s = backoff.next_s()

    async def close(self) -> None:
        self._closed = True
        reader, self._reader = self._reader, None
        if reader is not None:
            await self._client.end(reader, self._topic.name)

    def _keep(self, reader: Any) -> None:
        """Store the new reader. Runs on the creating thread, because the waiting task may have been cancelled."""
        self._reader = reader
        if self._closed:
            reader.close()

    def _take(self) -> list[tuple[Offset, bytes]]:
        """Return the prefetched messages up to the next gap in the offsets. Raises StorageError."""
        found: list[tuple[Offset, bytes]] = []
        while len(found) < MESSAGES_READ_MAX:
            one, self._beyond = self._beyond or self._poll(), None
            if one is None:
                break
            if one[0] > self._next:
                self._beyond = one
                break
            if one[0] == self._next:  # otherwise a redelivery after a reconnect
                found.append(one)
                self._next = Offset(one[0].run, one[0].number + 1)
        return found

    def _poll(self) -> tuple[Offset, bytes] | None:
        message = self._client.poll(self._reader)
        return None if message is None else (_offset(message.message_id()) or self._next, message.data())


class _Client:
    """A wrapper of pulsar-client that raises Elanus errors."""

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
            # The default logger writes to standard output. Failures are reported as errors anyway.
            logger=pulsar.FileLogger(pulsar.LoggerLevel.Error, os.devnull),
        )
        self.shutdown: Callable[[], None] = self._client.shutdown

    async def producer(self, topic: str) -> Any:
        """Create a producer. Raises StorageError."""
        return await self._create(
            topic,
            lambda: self._client.create_producer(
                topic,
                send_timeout_millis=APPEND_WITHIN_S * 1000,
                max_pending_messages=0,  # the WAL writer bounds them
                max_pending_messages_across_partitions=0,
            ),
        )

    async def reader(self, topic: str, start: Offset, keep: Callable[[Any], None]) -> None:
        """Pass `keep` a reader that starts at the first message at or after `start`. Raises StorageError."""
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
        """Return the next message if one is available. Raises StorageError."""
        try:
            return reader.read_next(0)
        except self._pulsar.Timeout:
            return None
        except self._pulsar.PulsarException as error:
            raise StorageError(f"{reader.topic()}: {error}") from None

    async def run[T](self, function: Callable[[], T], topic: str) -> T:
        """Run a blocking library call on an I/O thread. Raises StorageError."""
        try:
            return await self._runtime.compute.run_io(function)
        except self._pulsar.PulsarException as error:
            raise StorageError(f"{topic}: {error}") from None

    async def end(self, connected: Any, topic: str) -> None:
        """Close an unused producer or reader. If that fails, the broker cleans it up."""
        with suppress_transient():
            await self.run(connected.close, topic)

    def error(self, result: Any, topic: str) -> ElanusError | None:
        """Return the error for a send result, or None on success."""
        if result == self._pulsar.Result.Ok:
            return None
        if result == self._pulsar.Result.MessageTooBig:
            return StorageError(f"{topic}: rejects messages of {MESSAGE_BYTES_MAX} bytes: raise maxMessageSize")
        return OutcomeUnknownError(f"{topic}: {result.name}")

    async def _create[T](self, topic: str, create: Callable[[], T]) -> T:
        deadline_s = self._runtime.clock.monotonic_s() + CREATE_WITHIN_S
        backoff = Backoff(self._runtime.random, _BACKOFF_S, _BACKOFF_MAX_S)
        attempt = partial(self.run, create, topic)
        return await retry(self._runtime.clock, attempt, backoff, on=StorageError, deadline_s=deadline_s)


def _authentication(pulsar: Any, runtime: Runtime, location: PulsarLocation) -> Any:
    if location.token or location.token_file:
        return pulsar.AuthenticationToken(lambda: read_token(runtime, location))
    if location.user:
        return pulsar.AuthenticationBasic(location.user, location.password)
    if location.certificate:
        return pulsar.AuthenticationTLS(location.certificate, location.private_key)
    return None


def _offset(found: Any) -> Offset | None:
    """Return the offset of a message id, or None if the broker dropped the message as a duplicate."""
    return None if found.entry_id() < 0 else Offset(found.ledger_id(), found.entry_id())


def _settle(ack: asyncio.Future[Offset | None], outcome: Offset | ElanusError | None) -> None:
    if ack.done():
        return
    if isinstance(outcome, ElanusError):
        ack.set_exception(outcome)
    else:
        ack.set_result(outcome)
