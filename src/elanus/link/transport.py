"""The transport of internal RPC between processes.

It implements `nodes.protocols.transport` over TCP or a Unix socket (`frames`), with mutual TLS if certificates are
configured. One connection per peer multiplexes all calls. A reply is either the result or `ERROR_MARK` followed by the
error.

An address is `host:port#token`, where each server start generates a new token. A connection starts with a handshake in
which both sides state the protocol format, the cluster id and the token, and no call is sent unless they agree. So a
call meant for a dead process never reaches its successor on the same port, or a process of another cluster.

Delivery. A call that fails before its frame is handed to the socket was not delivered: UnavailableError. After that,
only the server can prove that a call did not run, either by rejecting it or with its final frame, which names the last
call that it started. If the connection ends in any other way, its calls have an unknown outcome: ReplyLostError.

Reads for a client carry its ticket, and wait in the server's call queue. Every other call starts at once.

Limits. There are bounds on the message size, the send buffer (requests and replies wait in `room`, and a waiting reply
still counts as a call in flight), the calls in flight per process, and the calls in flight per connection. The last
includes unsent rejections, so a peer that keeps calling without reading replies is disconnected.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import weakref
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, cast

import msgspec

from elanus.base.call_ticket import Ticket, current_ticket
from elanus.base.errors import InUseError, OverloadedError, ReplyLostError, UnavailableError
from elanus.base.limits import INTERNAL_CALLS_MAX, INTERNAL_MESSAGE_BYTES_MAX, MIB
from elanus.base.platform.ports import check_unanswered
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.runtime.tasks import create_detached_future, settle, wait_shielded
from elanus.link.dispatch import ERROR_MARK, CallDispatcher, Observe, Report
from elanus.link.frames import Body, Connection, FrameKind
from elanus.link.tickets import prepend_ticket, split_ticket
from elanus.nodes.protocols.call_traits import Traits
from elanus.nodes.protocols.codec import RoleCall, decode_error, methods
from elanus.nodes.protocols.transport import NotOfferedError, ProcessGoneError

FORMAT: Final = 2
"""Version of the framing and the handshake. Processes that differ in it cannot connect, which rules out a rolling
upgrade; calls and their fields are versioned by `nodes.cluster.protocol_version` instead."""

CALL_S_MAX: Final = 60.0
LONG_RUNNING_CALL_S_MAX: Final = 6 * 3600.0
"""Timeout of long-running calls. Keepalive detects a dead peer much sooner."""
CONNECT_S_MAX: Final = 2.0
UNANSWERED_MAX: Final = 2 * INTERNAL_CALLS_MAX
"""Limit on calls without a sent reply per connection: all calls in flight plus as many rejections."""
FLUSH_S_MAX: Final = 1.0
"""Time that a closing connection gets to flush its send buffer."""
_CALL: Final = FrameKind.CALL
_CLIENT_CALL: Final = FrameKind.CLIENT_CALL
_REPLY: Final = FrameKind.REPLY
_TICKETED_BYTES_MAX: Final = INTERNAL_MESSAGE_BYTES_MAX - MIB
"""It leaves room for the ticket in the frame."""
_UNCOUNTED: Final = contextlib.nullcontext()


@dataclass(frozen=True, slots=True)
class Tls:
    """The server and client contexts for mutual TLS.

    Both hold this process's certificate and require one signed by the cluster's CA. `server_name` is the name in every
    peer's certificate; if it is empty, the peer's host name is expected.
    """

    serving: ssl.SSLContext
    calling: ssl.SSLContext
    server_name: str = ""


@dataclass(frozen=True, slots=True)
class Link:
    """The network settings of a process's internal RPC.

    `listen` is `host:port` (port 0 picks a free one) or `unix:/path`. `advertise` is the host that peers connect to, by
    default the listening host. A silent peer is dropped after four times `keep_alive_s`. `grace_s` is how long `close`
    waits for calls in flight.
    """

    listen: str
    cluster_id: str
    advertise: str = ""
    keep_alive_s: float = 2.0
    grace_s: float = 5.0
    tls: Tls | None = None


class Hello(msgspec.Struct, frozen=True, kw_only=True):
    """The handshake message, which identifies the server at an address."""

    format: int
    cluster_id: str
    token: str


class Welcome(msgspec.Struct, frozen=True, kw_only=True):
    """The server's handshake reply: its identity, and its methods in the order of their numbers."""

    hello: Hello
    calls: tuple[tuple[str, str], ...]
    takes_tickets: bool = False


class StreamTransport:
    """The `Transport` between processes. Call `serve` at most once, and `close` once."""

    def __init__(self, link: Link, runtime: Runtime, *, report: Report, observe: Observe) -> None:
        self._link = link
        self._runtime = runtime
        self._dispatcher = CallDispatcher(runtime, report, observe)
        self._server: _Server | None = None
        self._also: dict[type, object] = {}
        self._peers: weakref.WeakValueDictionary[str, _Peer] = weakref.WeakValueDictionary()

    def offer(self, protocol: type, role: object) -> None:
        """Register a role to serve in addition to those passed to `serve`. Call it before `serve`."""
        self._also[protocol] = role

    async def serve(self, offered: Mapping[type, object]) -> str:
        """Start serving these roles and return the address for peers. Raises InUseError if it cannot listen."""
        self._server = _Server(self._link, self._runtime, self._dispatcher, {**offered, **self._also})
        return await self._server.start()

    def connect[T](self, address: str, protocol: type[T]) -> T:
        """Return a client for the role at an address from a peer's `serve`. It connects on the first call."""
        peer = self._peers.get(address)
        if peer is None:
            peer = self._peers[address] = _Peer(address, self._link, self._runtime)
        return cast("T", _Client(peer, protocol))

    def is_busy(self) -> bool:
        """Return whether this process is serving a long-running call, which `close` would not wait for."""
        return self._dispatcher.long_running_count > 0

    async def close(self) -> None:
        """Reject new calls, wait out the grace period for those in flight, and close all connections."""
        if self._server is not None:
            await self._server.stop()
        ending = [peer.close() for peer in list(self._peers.values())]
        await _all_closed(self._runtime, [connection for connection in ending if connection is not None])


# --- serving --------------------------------------------------------------------------------------------------------
class _ServerConnection:
    """The server-side state of one connection."""

    def __init__(self) -> None:
        self.greeted = False
        self.last_begun = 0
        self.under_way: dict[int, Job | None] = {}
        """Calls in flight by number. Read-only calls have their job, which is cancelled if the caller goes away."""


class _Server:
    """The listening side."""

    def __init__(self, link: Link, runtime: Runtime, responses: CallDispatcher, offered: Mapping[type, object]) -> None:
        self._link = link
        self._runtime = runtime
        self._dispatcher = responses
        found = responses.of(offered)
        self._calls = list(found.values())
        self._names = tuple(found)
        self._reads = [methods(protocol)[name].traits.reads for protocol in offered for name in methods(protocol)]
        self._hello = Hello(format=FORMAT, cluster_id=link.cluster_id, token=runtime.random.token())
        self._open: dict[Connection, _ServerConnection] = {}
        self._stopped = False
        self._server: asyncio.AbstractServer | None = None

    async def start(self) -> str:
        loop, listen = asyncio.get_running_loop(), self._link.listen
        context = None if self._link.tls is None else self._link.tls.serving
        try:
            if listen.startswith("unix:"):
                self._server = await loop.create_unix_server(
                    self._on_connect, listen.removeprefix("unix:"), ssl=context
                )
                return f"{listen}#{self._hello.token}"
            host, _, port = listen.rpartition(":")
            check_unanswered(host, int(port))
            server = await loop.create_server(self._on_connect, host.strip("[]") or None, int(port), ssl=context)
        except OSError as error:
            raise InUseError(f"cannot listen on {listen}: it is in use, or not an address of this host") from error
        self._server = server
        return f"{self._link.advertise or host}:{server.sockets[0].getsockname()[1]}#{self._hello.token}"

    def _on_connect(self) -> Connection:
        return Connection(self._runtime, self._link.keep_alive_s, self._take, self._lost)

    def _lost(self, connection: Connection) -> None:
        serving = self._open.pop(connection, None)
        if serving is not None:
            for job in serving.under_way.values():
                if job is not None:
                    job.cancel()

    def _take(self, connection: Connection, kind: FrameKind, method: int, number: int, body: Body) -> None:
        serving = self._open.get(connection) or self._open.setdefault(connection, _ServerConnection())
        ticket = None
        if kind is _CLIENT_CALL and (parts := split_ticket(body, self._runtime.clock.monotonic_s())) is not None:
            kind, (ticket, body) = _CALL, parts
        if kind is _CALL and self._may_begin(serving, method, number):
            serving.last_begun = number
            job = self._runtime.tasks.spawn(self._serve(connection, serving, method, number, body, ticket), name="call")
            serving.under_way[number] = job if self._reads[method] else None
        elif kind is FrameKind.HELLO and not serving.greeted and not self._stopped:
            self._greet(connection, serving, body)
        elif kind is FrameKind.CANCEL:
            reading = serving.under_way.get(number)
            if reading is not None:
                reading.cancel()
                del serving.under_way[number]
        else:
            connection.abort()

    def _may_begin(self, serving: _ServerConnection, method: int, number: int) -> bool:
        known = serving.greeted and method < len(self._calls) and number > serving.last_begun
        return known and len(serving.under_way) < UNANSWERED_MAX

    def _greet(self, connection: Connection, serving: _ServerConnection, body: Body) -> None:
        """Send our identity, and accept calls only if the peer asked for exactly this server."""
        greeting = Welcome(hello=self._hello, calls=self._names, takes_tickets=True)
        connection.send(FrameKind.HELLO, 0, msgspec.msgpack.encode(greeting))
        try:
            serving.greeted = msgspec.msgpack.decode(body, type=Hello) == self._hello
        except msgspec.MsgspecError:
            serving.greeted = False
        if serving.greeted:
            connection.trust()
        else:
            connection.close()

    async def _serve(
        self,
        connection: Connection,
        serving: _ServerConnection,
        method: int,
        number: int,
        body: Body,
        ticket: Ticket | None,
    ) -> None:
        refusal = self._dispatcher.refusal(is_for_client=ticket is not None)
        with self._dispatcher if refusal is None else _UNCOUNTED:
            if refusal is not None:
                reply = refusal
            elif ticket is None:
                reply = await self._calls[method](body)
            else:
                reply = await self._dispatcher.handle_in_turn(ticket, self._calls[method], body)
            if not connection.is_ready:
                await connection.wait_writable()
            connection.send(_REPLY, number, reply)
        serving.under_way.pop(number, None)

    async def stop(self) -> None:
        await self._dispatcher.leave(self._link.grace_s)
        self._stopped = True
        if self._server is None:
            return
        self._server.close()
        ending = list(self._open.items())
        for connection, serving in ending:
            connection.send(FrameKind.LEAVING, serving.last_begun)
            connection.close()
        await _all_closed(self._runtime, [connection for connection, _ in ending])


async def _all_closed(runtime: Runtime, connections: list[Connection]) -> None:
    """Wait for the connections to flush and close, and abort those that take too long."""
    with contextlib.suppress(TimeoutError):
        await runtime.tasks.timeout(FLUSH_S_MAX, _closed(connections))
    for connection in connections:
        connection.abort()


async def _closed(connections: list[Connection]) -> None:
    for connection in connections:
        await connection.wait_closed()


# --- calling --------------------------------------------------------------------------------------------------------
class _Call(msgspec.Struct, frozen=True):
    """A pending call: the future of its reply and its deadline."""

    reply: asyncio.Future[Body]
    until_s: float


class _ClientConnection:
    """A client connection and its pending calls. Deadlines are checked at each ping, which is cheaper than timers."""

    def __init__(self, target: str, link: Link, runtime: Runtime, mine: Hello) -> None:
        self._target = target
        self._identity = mine
        self._clock = runtime.clock
        self.connection = Connection(runtime, link.keep_alive_s, self._take, self._lost, self._expire_calls)
        self.waiting: dict[int, _Call] = {}
        self.greeting: asyncio.Future[Welcome] = create_detached_future()
        self.methods: dict[tuple[str, str], int] = {}
        self._takes_tickets = False
        self._next = 0
        self._create_future = asyncio.get_running_loop().create_future

    @property
    def is_open(self) -> bool:
        return self.connection.is_open

    def begin(
        self, method: int, data: bytes, seconds: float, ticket: Ticket | None
    ) -> tuple[int, asyncio.Future[Body]]:
        """Send a call. Return its number and a future of the reply, which gets TimeoutError soon after `seconds`."""
        self._next += 1
        reply: asyncio.Future[Body] = self._create_future()
        now_s = self._clock.monotonic_s()
        self.waiting[self._next] = _Call(reply, now_s + seconds)
        if ticket is not None and self._takes_tickets and len(data) <= _TICKETED_BYTES_MAX:
            self.connection.send(_CLIENT_CALL, self._next, prepend_ticket(ticket, now_s, data), method)
        else:
            self.connection.send(_CALL, self._next, data, method)
        return self._next, reply

    async def greet(self) -> None:
        """Perform the handshake. Raises UnavailableError if the server is not the intended one."""
        self.connection.send(FrameKind.HELLO, 0, msgspec.msgpack.encode(self._identity))
        greeting = await self.greeting
        if greeting.hello != self._identity:
            message = mismatch(greeting.hello, self._identity.cluster_id, self._identity.token)
            raise ProcessGoneError(f"{self._target} {message}")
        self.connection.trust()
        self._takes_tickets = greeting.takes_tickets
        self.methods = {name: number for number, name in enumerate(greeting.calls)}

    def _take(self, connection: Connection, kind: FrameKind, method: int, number: int, body: Body) -> None:
        if kind is _REPLY:
            call = self.waiting.pop(number, None)
            if call is not None:
                settle(call.reply, body)
        elif kind is FrameKind.HELLO and not self.greeting.done():
            try:
                self.greeting.set_result(msgspec.msgpack.decode(body, type=Welcome))
            except msgspec.MsgspecError:
                connection.abort()
        elif kind is FrameKind.LEAVING:
            self._end(lambda begun: begun > number, UnavailableError(f"{self._target} has left"))
            connection.close()
        else:
            connection.abort()

    def _lost(self, connection: Connection) -> None:
        settle(self.greeting, UnavailableError(f"{self._target} does not speak this protocol"))
        self._end(lambda begun: True, ReplyLostError(f"no reply from {self._target}: the connection was lost"))

    def _end(self, which: Callable[[int], bool], error: UnavailableError | ReplyLostError) -> None:
        for number in [one for one in self.waiting if which(one)]:
            settle(self.waiting.pop(number).reply, error.copy())

    def _expire_calls(self) -> None:
        now_s = self._clock.monotonic_s()
        for call in [one for one in self.waiting.values() if one.until_s <= now_s]:
            settle(call.reply, TimeoutError())


class _Peer:
    """The client for one remote process. It connects on demand."""

    def __init__(self, address: str, link: Link, runtime: Runtime) -> None:
        self._target, _, token = address.partition("#")
        self._link = link
        self._runtime = runtime
        self._hello = Hello(format=FORMAT, cluster_id=link.cluster_id, token=token)
        self._line: _ClientConnection | None = None
        self._attempt: asyncio.Future[_ClientConnection] | None = None
        self._closed = False

    async def call(self, name: tuple[str, str], seconds: float, traits: Traits, data: bytes) -> Body:
        """Send a request and return the encoded reply, or raise the error that it carries."""
        if len(data) > INTERNAL_MESSAGE_BYTES_MAX:
            raise OverloadedError(f"a message of {len(data)} bytes is too large to send")
        line = self._line
        if line is None or not line.connection.is_ready:
            line = await self._wait_ready()
        method = line.methods.get(name)
        if method is None:
            raise NotOfferedError(
                f"{self._target} does not offer the call {'.'.join(name)}, because it runs another release: retry once "
                "every process has been upgraded"
            )
        number, reply = line.begin(method, data, seconds, current_ticket() if traits.is_queued else None)
        try:
            body = await reply
        except TimeoutError:
            raise ReplyLostError(f"no reply from {self._target} within {seconds:g} s") from None
        finally:
            if line.waiting.pop(number, None) is not None:
                line.connection.send(FrameKind.CANCEL, number)
        if body[:1] == ERROR_MARK:
            raise decode_error(bytes(body[1:]))
        return bytes(body) if traits.is_raw else body

    async def _wait_ready(self) -> _ClientConnection:
        """Return an open connection with room in its send buffer. Raises UnavailableError."""
        line = self._line
        if line is None or not line.is_open:
            line = await self._connect_once()
        await line.connection.wait_writable()
        if not line.is_open:
            raise UnavailableError(f"{self._target}: the connection was lost before the call was sent")
        return line

    async def _connect_once(self) -> _ClientConnection:
        """Return an open connection; concurrent callers share one attempt. Raises UnavailableError before sending."""
        if self._closed:
            raise UnavailableError(f"{self._target} cannot be reached: this process is leaving")
        if self._attempt is None:
            self._attempt = create_detached_future()
            self._runtime.tasks.spawn(self._try(self._attempt), name=f"connect to {self._target}")
        return await wait_shielded(self._attempt)

    async def _try(self, attempt: asyncio.Future[_ClientConnection]) -> None:
        line = _ClientConnection(self._target, self._link, self._runtime, self._hello)
        try:
            await self._runtime.tasks.timeout(CONNECT_S_MAX, self._open(line))
            if not self._closed:
                self._line = line
                settle(attempt, line)
        except UnavailableError as error:
            settle(attempt, error)
        except (ConnectionRefusedError, FileNotFoundError) as error:
            settle(attempt, ProcessGoneError(f"{self._target} cannot be reached: {error}"))
        except (OSError, TimeoutError) as error:
            settle(attempt, UnavailableError(f"{self._target} cannot be reached: {error}"))
        finally:
            self._attempt = None
            settle(attempt, UnavailableError(f"{self._target} cannot be reached: this process is leaving"))
            if self._line is not line:
                line.connection.abort()

    async def _open(self, line: _ClientConnection) -> None:
        loop, tls = asyncio.get_running_loop(), self._link.tls
        host, _, port = self._target.rpartition(":")
        context = None if tls is None else tls.calling
        name = None if tls is None else tls.server_name or host
        if self._target.startswith("unix:"):
            path = self._target.removeprefix("unix:")
            await loop.create_unix_connection(lambda: line.connection, path, ssl=context, server_hostname=name)
        else:
            await loop.create_connection(
                lambda: line.connection, host.strip("[]"), int(port), ssl=context, server_hostname=name
            )
        await line.greet()

    def __del__(self) -> None:
        """Close the connection once no client refers to this peer."""
        if self._line is not None:
            self._line.connection.close()

    def close(self) -> Connection | None:
        """Start closing the connection and return it. Its pending calls get an unknown outcome."""
        self._closed = True
        if self._line is None:
            return None
        self._line.connection.close()
        return self._line.connection


class _Client:
    """A proxy for a remote role, with exactly the protocol's methods."""

    def __init__(self, peer: _Peer, protocol: type) -> None:
        for name, method in methods(protocol).items():
            send = partial(peer.call, (protocol.__name__, name), _seconds(method), method.traits)
            setattr(self, name, send if method.traits.is_raw else partial(_call, send, method))


def _seconds(method: RoleCall) -> float:
    return LONG_RUNNING_CALL_S_MAX if method.traits.lasts else CALL_S_MAX


async def _call(send: Callable[[bytes], Awaitable[Body]], method: RoleCall, *positional: Any, **named: Any) -> Any:
    return method.decode_result(await send(method.encode_call(positional, named)))


def mismatch(hello: Hello, cluster_id: str, token: str) -> str:
    """Describe how the responding process differs from the intended one."""
    if hello.format != FORMAT:
        return f"speaks format {hello.format} of the internal protocol, this process {FORMAT}: use one release"
    if hello.cluster_id != cluster_id:
        return f"belongs to cluster {hello.cluster_id}, this process to {cluster_id}"
    if hello.token != token:
        return "is another process by now"
    return "does not offer this call: use one release"
