"""The etcd client: endpoint failover, TLS, authentication, deadlines, and classification of failures.

A write has three possible outcomes. It gets a reply; or etcd rejects it, which proves that nothing was written (a typed
error; see `Client.attempt` for the one exception); or there is no reply although the request may have been sent
(`NoReply`), which proves nothing. `etcd_errors` classifies each error.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import grpc
import msgspec

from elanus.base.addresses import is_loopback
from elanus.base.errors import ElanusError, UnavailableError
from elanus.base.limits import MIB
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.retry import retry
from elanus.meta.etcd_errors import NO_AUTHENTICATION, RequestOutcome, classify_error
from elanus.meta.etcd_wire import AUTHENTICATE, authenticate_request, decode_token

ATTEMPT_TIMEOUT_S: Final = 2.0
"""Timeout for one reply. After it, the client fails over to the next member."""
BACKOFF_S: Final = 0.05
BACKOFF_MAX_S: Final = 1.0
_REPLY_BYTES_MAX: Final = 512 * MIB
_OPTIONS: Final = (
    ("grpc.max_receive_message_length", _REPLY_BYTES_MAX),
    ("grpc.max_send_message_length", 4 * MIB),
    # Keepalive detects a dead member within 15 s. etcd allows one ping every 5 s.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.min_reconnect_backoff_ms", 100),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
)
_DIRECT: Final = (("grpc.enable_http_proxy", 0),)
"""Ignore HTTP proxies from the environment: they cannot reach this machine's loopback interface."""
_WITH_LEADER: Final = ("hasleader", "true")
"""Makes a member without a leader fail requests at once and end its streams."""


class NoReply(Exception):
    """No reply to a request that may have been sent. It may have executed, may still execute, or may never."""


class NotExecuted(NoReply):
    """A retryable failure: the request was certainly not executed. `error` is raised at the caller's deadline."""

    def __init__(self, error: ElanusError) -> None:
        super().__init__(error.message)
        self.error = error


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """Connection options for an etcd cluster. Certificates are PEM bytes."""

    endpoints: tuple[str, ...]
    prefix: str
    user: str = ""
    password: str = ""
    tls: bool = False
    authority: bytes | None = None
    certificate: bytes | None = None
    private_key: bytes | None = None


Dial = Callable[[Options, str], grpc.aio.Channel]
"""Opens a gRPC channel to an endpoint."""


def dial_grpc(settings: Options, endpoint: str) -> grpc.aio.Channel:
    """Open a real gRPC channel, with TLS if it is configured."""
    options = (*_OPTIONS, *_DIRECT) if is_loopback(endpoint.rpartition(":")[0]) else _OPTIONS
    if not settings.tls:
        return grpc.aio.insecure_channel(endpoint, options=options)
    credentials = grpc.ssl_channel_credentials(settings.authority, settings.private_key, settings.certificate)
    return grpc.aio.secure_channel(endpoint, credentials, options=options)


class Client:
    """An etcd client with one lazily opened channel per endpoint. It uses one endpoint until that fails."""

    def __init__(self, runtime: Runtime, options: Options, dial: Dial | None = None) -> None:
        self._runtime = runtime
        self._options = options
        self._dial = dial or dial_grpc
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._current = 0
        self._token: str | None = None
        """The auth token. None if it must be fetched; empty if etcd has authentication disabled."""
        self._authenticating = asyncio.Lock()
        self._closed = False
        self._streams: set[Stream] | None = set()
        """The open streams; None once no new stream may be opened."""

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._closed

    async def close(self) -> None:
        """Cancel calls in flight and close all channels. Idempotent."""
        self.end_streams()
        self._closed = True
        channels, self._channels = self._channels, {}
        for channel in channels.values():
            await channel.close()

    def end_streams(self) -> None:
        """Fail all stream readers with UnavailableError and reject new streams."""
        streams, self._streams = self._streams, None
        for stream in streams or ():
            stream.cancel()

    def check_open(self) -> None:
        """Raise UnavailableError if the client is closed."""
        if self._closed:
            raise UnavailableError("the meta store is closed")

    # --- unary ------------------------------------------------------------------------------------------------------
    async def read(self, path: str, request: bytes, within_s: float) -> bytes:
        """Make an idempotent call with retries. Raises UnavailableError after `within_s`, or etcd's own error."""
        return await self._retry(lambda deadline_s: self.attempt(path, request, deadline_s), within_s)

    async def _retry(self, attempt: Callable[[float], Awaitable[bytes]], within_s: float) -> bytes:
        deadline_s = self._runtime.clock.monotonic_s() + within_s
        pauses = Backoff(self._runtime.random, BACKOFF_S, BACKOFF_MAX_S)
        try:
            return await retry(
                self._runtime.clock, partial(attempt, deadline_s), pauses, on=NoReply, deadline_s=deadline_s
            )
        except NoReply as silence:
            raise UnavailableError(f"etcd does not answer: {silence}") from None

    async def attempt(self, path: str, request: bytes, deadline_s: float) -> bytes:
        """Send the request to the first member that accepts it, and return the reply.

        Raises Silence if there is no reply. After DiskFullError the request has executed or never will, and a read
        shows which. Any other error means that nothing was written; UnavailableError and OverloadedError mean that no
        member accepted the request before the deadline.
        """
        pauses = Backoff(self._runtime.random, BACKOFF_S, BACKOFF_MAX_S)
        send = partial(self._send, path, request, deadline_s)
        try:
            return await retry(self._runtime.clock, send, pauses, on=NotExecuted, deadline_s=deadline_s)
        except NotExecuted as refusal:
            raise refusal.error from None

    async def _send(self, path: str, request: bytes, deadline_s: float) -> bytes:
        channel = await self._ready_channel(deadline_s)
        try:
            way = await self._way(channel)
            try:
                call = channel.unary_unary(path)(request, timeout=ATTEMPT_TIMEOUT_S, metadata=way.metadata)
                reply: bytes = await call
                return reply
            except grpc.aio.AioRpcError as error:
                raise self._classify_failure(error, way) from None
        except asyncio.CancelledError, grpc.aio.UsageError:
            if self._hung_up():
                raise NoReply("the meta store was closed") from None
            raise

    # --- streams ----------------------------------------------------------------------------------------------------
    async def exchange(self, path: str, request: bytes, within_s: float) -> bytes:
        """Like `read`, for a call that etcd offers only as a stream."""

        async def attempt(deadline_s: float) -> bytes:
            stream = await self.stream(path, request, deadline_s - self._runtime.clock.monotonic_s())
            try:
                return await self._runtime.tasks.timeout(ATTEMPT_TIMEOUT_S, stream.next())
            except TimeoutError:
                stream.fail_over()
                raise NoReply(f"no reply within {ATTEMPT_TIMEOUT_S} s") from None
            finally:
                stream.cancel()

        return await self._retry(attempt, within_s)

    async def stream(self, path: str, request: bytes, within_s: float) -> Stream:
        """Open a bidirectional stream and send its first request. Raises UnavailableError or Silence."""
        channel = await self._ready_channel(self._runtime.clock.monotonic_s() + within_s)
        way = await self._way(channel)
        try:
            call = channel.stream_stream(path)(metadata=way.metadata)
            await call.write(request)
        except grpc.aio.AioRpcError as error:
            raise self._classify_failure(error, way) from None
        if self._streams is None:
            call.cancel()
            raise UnavailableError("the meta store is closed")
        stream = Stream(self, call, way)
        self._streams.add(stream)
        return stream

    def forget(self, stream: Stream) -> None:
        """Stop tracking a cancelled stream."""
        if self._streams is not None:
            self._streams.discard(stream)

    async def next_of(self, call: Any, way: CallRoute) -> bytes:
        """Return the next message of a stream.

        Raises Silence if the stream broke, UnavailableError if the client is closed, or etcd's own error.
        """
        try:
            message = await call.read()
        except grpc.aio.AioRpcError as error:
            raise self._classify_failure(error, way) from None
        except asyncio.CancelledError:
            if self._hung_up():
                raise UnavailableError("the meta store is closed") from None
            raise
        if message is grpc.aio.EOF:
            raise NoReply("etcd ended the stream")
        reply: bytes = message
        return reply

    # --- connecting -------------------------------------------------------------------------------------------------
    async def _ready_channel(self, deadline_s: float) -> grpc.aio.Channel:
        """Return a ready channel to the current endpoint, or to the next one that is reachable."""
        while True:
            self.check_open()
            endpoint = self._options.endpoints[self._current]
            channel = self._channels.get(endpoint)
            if channel is None:
                channel = self._channels[endpoint] = self._dial(self._options, endpoint)
            if channel.get_state() is grpc.ChannelConnectivity.READY:
                return channel
            try:
                left_s = deadline_s - self._runtime.clock.monotonic_s()
                await self._runtime.tasks.timeout(max(0.01, min(left_s, ATTEMPT_TIMEOUT_S)), channel.channel_ready())
                return channel
            except TimeoutError:
                self.fail_over(channel)
                if self._runtime.clock.monotonic_s() >= deadline_s:
                    raise UnavailableError(f"etcd cannot be reached at {endpoint}") from None
            except asyncio.CancelledError, grpc.aio.UsageError:
                if self._hung_up():
                    self.check_open()
                raise

    def _hung_up(self) -> bool:
        """Return whether a cancellation came from `close` and not from cancelling the calling task."""
        task = asyncio.current_task()
        return self._streams is None and task is not None and not task.cancelling()

    def fail_over(self, channel: grpc.aio.Channel) -> None:
        """Fail over to the next endpoint, if `channel` belongs to the current one."""
        if self._channels.get(self._options.endpoints[self._current]) is channel:
            self._current = (self._current + 1) % len(self._options.endpoints)

    # --- authentication ---------------------------------------------------------------------------------------------
    async def _way(self, channel: grpc.aio.Channel) -> CallRoute:
        """Pair the channel with an auth token. Raises NotExecuted, or StorageError if etcd rejects the user."""
        token = self._token if self._options.user else ""
        return CallRoute(channel, await self._new_token(channel) if token is None else token)

    async def _new_token(self, channel: grpc.aio.Channel) -> str:
        is_requested = self._authenticating.locked()
        async with self._authenticating:
            if self._token is None:
                if is_requested:  # a concurrent attempt just failed: back off like that caller
                    raise NotExecuted(UnavailableError("could not authenticate with etcd"))
                self._token = await self._authenticate(channel)
            return self._token

    async def _authenticate(self, channel: grpc.aio.Channel) -> str:
        request = authenticate_request(self._options.user, self._options.password)
        try:
            return decode_token(await channel.unary_unary(AUTHENTICATE)(request, timeout=ATTEMPT_TIMEOUT_S))
        except grpc.aio.AioRpcError as error:
            if NO_AUTHENTICATION in (error.details() or ""):
                return ""
            found = self._classify_failure(error, CallRoute(channel, ""))
            if isinstance(found, NoReply):  # the request that needs the token has not been sent yet
                raise NotExecuted(UnavailableError(f"could not authenticate with etcd: {found}")) from None
            raise found from None

    def invalidate_token(self, way: CallRoute) -> None:
        """Invalidate this auth token, unless it was already replaced."""
        if self._token == way.token:
            self._token = None

    def _classify_failure(self, error: grpc.aio.AioRpcError, way: CallRoute) -> ElanusError | NoReply:
        """Classify a failed call, and fail over or invalidate the token as needed."""
        details = error.details() or ""
        meaning = classify_error(error.code(), details)
        message = meaning.kind(meaning.message(details))
        if meaning.outcome is RequestOutcome.TOKEN and self._options.user:
            self.invalidate_token(way)
            return NotExecuted(message)
        if meaning.outcome is RequestOutcome.AGAIN:
            self.fail_over(way.channel)
            return NotExecuted(message)
        if meaning.outcome is RequestOutcome.OPEN:
            self.fail_over(way.channel)
            return NoReply(f"{error.code().name}: {details}")
        return message


class CallRoute(NamedTuple):
    """The channel and auth token that a request uses."""

    channel: grpc.aio.Channel
    token: str

    @property
    def metadata(self) -> Sequence[tuple[str, str]]:
        """The gRPC headers of a call."""
        return (_WITH_LEADER, ("token", self.token)) if self.token else (_WITH_LEADER,)


class Stream:
    """A bidirectional gRPC stream. Close it with `cancel`."""

    def __init__(self, client: Client, call: Any, way: CallRoute) -> None:
        self._client = client
        self._call = call
        self._way = way

    async def next(self) -> bytes:
        """Return the next message; see `Client.next_of`."""
        return await self._client.next_of(self._call, self._way)

    def fail_over(self) -> None:
        """Fail over to another member because this one does not respond."""
        self._client.fail_over(self._way.channel)

    def invalidate_token(self) -> None:
        """Invalidate the auth token because the member rejected it."""
        self._client.invalidate_token(self._way)

    def cancel(self) -> None:
        """Close the stream."""
        self._client.forget(self)
        self._call.cancel()
