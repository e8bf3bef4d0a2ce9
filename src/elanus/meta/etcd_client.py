"""Calls to an etcd cluster: endpoints in turn, TLS, user and password, deadlines, and what each failure proves.

Three outcomes matter to a caller that changes something. A reply; a refusal by etcd, which proves that nothing was
done (a typed error, with one exception: see `Client.attempt`); or silence after the request may have left (`Silence`),
which proves nothing. `etcd_errors` has the proofs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, NamedTuple

import grpc
import msgspec

from elanus.base.errors import ElanusError, UnavailableError
from elanus.base.limits import MIB
from elanus.base.loopback import is_loopback
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.etcd_errors import NO_AUTHENTICATION, Proof, meaning_of
from elanus.meta.etcd_wire import AUTHENTICATE, authenticate_request, decode_token

ATTEMPT_TIMEOUT_S: Final = 2.0
"""Longest wait for one reply; a member that is stopped is given up after it, and the next one asked."""
BACKOFF_S: Final = 0.05
BACKOFF_MAX_S: Final = 1.0
_REPLY_BYTES_MAX: Final = 512 * MIB
_OPTIONS: Final = (
    ("grpc.max_receive_message_length", _REPLY_BYTES_MAX),
    ("grpc.max_send_message_length", 4 * MIB),
    # A member that vanished without a word is noticed within 15 s; etcd allows a ping every 5 s.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.min_reconnect_backoff_ms", 100),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
)
_DIRECT: Final = (("grpc.enable_http_proxy", 0),)
"""No proxy that the environment names: none can reach this machine's own loopback interface."""
_WITH_LEADER: Final = ("hasleader", "true")
"""Lets a member that knows of no leader say so at once, and end its streams then."""


class Silence(Exception):
    """No reply, after the request may have left: it was done, will be done, or never will be."""


class NotTaken(Silence):
    """The one silence that proves something: nothing was done, and the request may be sent again. `error` is for the
    caller whose time is up."""

    def __init__(self, error: ElanusError) -> None:
        super().__init__(error.message)
        self.error = error


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """How to reach an etcd cluster. Certificates are PEM bytes."""

    endpoints: tuple[str, ...]
    prefix: str
    user: str = ""
    password: str = ""
    tls: bool = False
    authority: bytes | None = None
    certificate: bytes | None = None
    private_key: bytes | None = None


Dial = Callable[[Options, str], grpc.aio.Channel]
"""Makes the channel to an endpoint."""


def dial_grpc(settings: Options, endpoint: str) -> grpc.aio.Channel:
    """Over the network."""
    options = (*_OPTIONS, *_DIRECT) if is_loopback(endpoint.rpartition(":")[0]) else _OPTIONS
    if not settings.tls:
        return grpc.aio.insecure_channel(endpoint, options=options)
    credentials = grpc.ssl_channel_credentials(settings.authority, settings.private_key, settings.certificate)
    return grpc.aio.secure_channel(endpoint, credentials, options=options)


class Client:
    """One channel per endpoint, opened on first need; the current one is kept as long as it answers."""

    def __init__(self, runtime: Runtime, options: Options, dial: Dial | None = None) -> None:
        self._runtime = runtime
        self._options = options
        self._dial = dial or dial_grpc
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._current = 0
        self._token: str | None = None
        """Of the user. None: to be fetched; empty: etcd has authentication switched off."""
        self._authenticating = asyncio.Lock()
        self._closed = False
        self._streams: set[Stream] | None = set()
        """Those that are open; None once no more may be."""

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._closed

    async def close(self) -> None:
        """Cancel what is under way and hang up. Idempotent."""
        self.end_streams()
        self._closed = True
        channels, self._channels = self._channels, {}
        for channel in channels.values():
            await channel.close()

    def end_streams(self) -> None:
        """Let every reader of a stream meet UnavailableError, and open no more."""
        streams, self._streams = self._streams, None
        for stream in streams or ():
            stream.cancel()

    def check_open(self) -> None:
        """UnavailableError once closed."""
        if self._closed:
            raise UnavailableError("the meta store is closed")

    # --- unary ------------------------------------------------------------------------------------------------------
    async def read(self, path: str, request: bytes, within_s: float) -> bytes:
        """The reply to a call that may be repeated. UnavailableError after `within_s`; etcd's refusals."""
        return await self._repeat(lambda deadline_s: self.attempt(path, request, deadline_s), within_s)

    async def _repeat(self, attempt: Callable[[float], Awaitable[bytes]], within_s: float) -> bytes:
        deadline_s = self._runtime.clock.monotonic_s() + within_s
        pauses = Backoff(self._runtime.random, BACKOFF_S, BACKOFF_MAX_S)
        while True:
            try:
                return await attempt(deadline_s)
            except Silence as silence:
                if self._runtime.clock.monotonic_s() >= deadline_s:
                    raise UnavailableError(f"etcd does not answer: {silence}") from None
                await self._runtime.clock.sleep(pauses.next_s())

    async def attempt(self, path: str, request: bytes, deadline_s: float) -> bytes:
        """Let one member execute it, the first that takes it.

        Silence. DiskFullError: it was executed or never will be, and a read tells which. Any other error: nothing was
        done; UnavailableError and OverloadedError when no member has taken it in time.
        """
        pauses = Backoff(self._runtime.random, BACKOFF_S, BACKOFF_MAX_S)
        while True:
            try:
                return await self._send(path, request, deadline_s)
            except NotTaken as refusal:
                if self._runtime.clock.monotonic_s() >= deadline_s:
                    raise refusal.error from None
            await self._runtime.clock.sleep(pauses.next_s())

    async def _send(self, path: str, request: bytes, deadline_s: float) -> bytes:
        channel = await self._connected(deadline_s)
        try:
            way = await self._way(channel)
            try:
                call = channel.unary_unary(path)(request, timeout=ATTEMPT_TIMEOUT_S, metadata=way.metadata)
                reply: bytes = await call
                return reply
            except grpc.aio.AioRpcError as error:
                raise self._judge(error, way) from None
        except (asyncio.CancelledError, grpc.aio.UsageError):
            if self._hung_up():
                raise Silence("the meta store was closed") from None
            raise

    # --- streams ----------------------------------------------------------------------------------------------------
    async def exchange(self, path: str, request: bytes, within_s: float) -> bytes:
        """As `read`, for a call that etcd offers as a stream alone."""

        async def attempt(deadline_s: float) -> bytes:
            stream = await self.stream(path, request, deadline_s - self._runtime.clock.monotonic_s())
            try:
                return await self._runtime.tasks.timeout(ATTEMPT_TIMEOUT_S, stream.next())
            except TimeoutError:
                stream.give_up()
                raise Silence(f"no reply within {ATTEMPT_TIMEOUT_S} s") from None
            finally:
                stream.cancel()

        return await self._repeat(attempt, within_s)

    async def stream(self, path: str, request: bytes, within_s: float) -> Stream:
        """A two-way stream with its first request sent. UnavailableError, Silence."""
        channel = await self._connected(self._runtime.clock.monotonic_s() + within_s)
        way = await self._way(channel)
        try:
            call = channel.stream_stream(path)(metadata=way.metadata)
            await call.write(request)
        except grpc.aio.AioRpcError as error:
            raise self._judge(error, way) from None
        if self._streams is None:
            call.cancel()
            raise UnavailableError("the meta store is closed")
        stream = Stream(self, call, way)
        self._streams.add(stream)
        return stream

    def forget(self, stream: Stream) -> None:
        """The stream was cancelled."""
        if self._streams is not None:
            self._streams.discard(stream)

    async def next_of(self, call: Any, way: Way) -> bytes:
        """The next message of a stream. Silence when it broke; etcd's refusals; UnavailableError once closed."""
        try:
            message = await call.read()
        except grpc.aio.AioRpcError as error:
            raise self._judge(error, way) from None
        except asyncio.CancelledError:
            if self._hung_up():
                raise UnavailableError("the meta store is closed") from None
            raise
        if message is grpc.aio.EOF:
            raise Silence("etcd ended the stream")
        reply: bytes = message
        return reply

    # --- connecting -------------------------------------------------------------------------------------------------
    async def _connected(self, deadline_s: float) -> grpc.aio.Channel:
        """A channel that is up: the current endpoint's, or that of the first other one that can be reached."""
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
                self.move_on(channel)
                if self._runtime.clock.monotonic_s() >= deadline_s:
                    raise UnavailableError(f"etcd cannot be reached at {endpoint}") from None
            except (asyncio.CancelledError, grpc.aio.UsageError):
                if self._hung_up():
                    self.check_open()
                raise

    def _hung_up(self) -> bool:
        """Whether a cancellation comes from `close`, and not from whoever cancelled the caller."""
        task = asyncio.current_task()
        return self._streams is None and task is not None and not task.cancelling()

    def move_on(self, channel: grpc.aio.Channel) -> None:
        """Ask the next endpoint from now on, if this channel leads to the current one."""
        if self._channels.get(self._options.endpoints[self._current]) is channel:
            self._current = (self._current + 1) % len(self._options.endpoints)

    # --- who asks ---------------------------------------------------------------------------------------------------
    async def _way(self, channel: grpc.aio.Channel) -> Way:
        """The channel with the user's token. NotTaken; StorageError: etcd refuses this user."""
        token = self._token if self._options.user else ""
        return Way(channel, await self._new_token(channel) if token is None else token)

    async def _new_token(self, channel: grpc.aio.Channel) -> str:
        is_asked_for = self._authenticating.locked()
        async with self._authenticating:
            if self._token is None:
                if is_asked_for:  # in vain, as it turns out: wait a little, as that caller does
                    raise NotTaken(UnavailableError("etcd does not authenticate"))
                self._token = await self._authenticate(channel)
            return self._token

    async def _authenticate(self, channel: grpc.aio.Channel) -> str:
        request = authenticate_request(self._options.user, self._options.password)
        try:
            return decode_token(await channel.unary_unary(AUTHENTICATE)(request, timeout=ATTEMPT_TIMEOUT_S))
        except grpc.aio.AioRpcError as error:
            if NO_AUTHENTICATION in (error.details() or ""):
                return ""
            found = self._judge(error, Way(channel, ""))
            if isinstance(found, Silence):  # in which the request that needs the token has not left yet
                raise NotTaken(UnavailableError(f"etcd does not authenticate: {found}")) from None
            raise found from None

    def distrust(self, way: Way) -> None:
        """Authenticate again before the next call, unless that was done since."""
        if self._token == way.token:
            self._token = None

    def _judge(self, error: grpc.aio.AioRpcError, way: Way) -> ElanusError | Silence:
        """What a failed call proves."""
        details = error.details() or ""
        meaning = meaning_of(error.code(), details)
        told = meaning.kind(meaning.message(details))
        if meaning.proof is Proof.TOKEN and self._options.user:
            self.distrust(way)
            return NotTaken(told)
        if meaning.proof is Proof.AGAIN:
            self.move_on(way.channel)
            return NotTaken(told)
        if meaning.proof is Proof.OPEN:
            self.move_on(way.channel)
            return Silence(f"{error.code().name}: {details}")
        return told


class Way(NamedTuple):
    """How a request goes: to which member, and with whose token."""

    channel: grpc.aio.Channel
    token: str

    @property
    def metadata(self) -> Sequence[tuple[str, str]]:
        """Headers of a call."""
        return (_WITH_LEADER, ("token", self.token)) if self.token else (_WITH_LEADER,)


class Stream:
    """A two-way stream; ends with `cancel`."""

    def __init__(self, client: Client, call: Any, way: Way) -> None:
        self._client = client
        self._call = call
        self._way = way

    async def next(self) -> bytes:
        """See `Client.next_of`."""
        return await self._client.next_of(self._call, self._way)

    def give_up(self) -> None:
        """The member does not answer: ask another one next."""
        self._client.move_on(self._way.channel)

    def distrust(self) -> None:
        """The member would not have this user: let it authenticate again before the next call."""
        self._client.distrust(self._way)

    def cancel(self) -> None:
        """Hang up."""
        self._client.forget(self)
        self._call.cancel()
