"""The simulated network. Every message is serialized and delayed, and may be lost, duplicated, reordered or blocked.

Callers learn only what gRPC would tell them. A call that found no listener or could not connect was definitely not
delivered and raises `UnavailableError`. A call whose connection broke, through a lost message in either direction or
the death of the server, may have been executed and raises `ReplyLostError`. A silent (paused or partitioned) peer times
out after `SILENCE_S`; a live peer is awaited for as long as it works.

A duplicated request is executed twice, except for writes: our transports never resend those, so a duplicate would be a
bug in the network and not in the roles.
"""

from __future__ import annotations

import asyncio
import contextvars
import random
import zlib
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, cast

from elanus.base.errors import ElanusError, InvariantError, ReplyLostError, UnavailableError
from elanus.nodes.protocols.call_traits import Effect
from elanus.nodes.protocols.codec import RoleCall, decode_error, encode_error, methods
from elanus.nodes.protocols.transport import ProcessGoneError
from elanus.testing.sim.hosts import Host
from elanus.testing.sim.loop import Incarnation, State, current_incarnation
from elanus.testing.sim.trace import Trace

LATENCY_S_MIN: Final = 0.0002
LATENCY_S_MAX: Final = 0.0015
SILENCE_S: Final = 3.0
GRACE_S: Final = 5.0
CONNECT_S: Final = 0.2


class NetworkFaults:
    """The current network faults for messages from or to one host."""

    def __init__(self) -> None:
        self.calm()

    def calm(self) -> None:
        """Clear all faults."""
        self.loss = 0.0
        self.double = 0.0
        self.reorder = 0.0
        self.slow_s = 0.0


class _Endpoint:
    """The methods that a process serves at an address."""

    def __init__(self, host: Host, incarnation: Incarnation, offered: Mapping[type, object]) -> None:
        self.host = host
        self.incarnation = incarnation
        self.calls: dict[str, tuple[RoleCall, Any]] = {}
        for protocol, role in offered.items():
            for name, method in methods(protocol).items():
                self.calls[f"{protocol.__name__}.{name}"] = (method, getattr(role, name))


class _Call:
    """A call in flight, with its caller and server."""

    __slots__ = ("caller", "incarnation", "response", "server", "serving")

    def __init__(self, caller: Host, incarnation: Incarnation, response: asyncio.Future[tuple[bool, bytes]]) -> None:
        self.caller = caller
        self.incarnation = incarnation
        self.response = response
        self.server: _Endpoint | None = None
        self.serving: asyncio.Task[None] | None = None

    def cancel(self) -> None:
        """Cancel the handler on the server."""
        if self.serving is not None:
            self.serving.cancel()

    def fail(self, error: ElanusError) -> None:
        """Fail the call with this error."""
        if not self.response.done():
            self.response.set_exception(error)


class Network:
    """The network between all hosts."""

    def __init__(self, rng: random.Random, trace: Trace) -> None:
        self._loop = asyncio.get_running_loop()
        self._rng = rng
        self._trace = trace
        self._endpoints: dict[str, _Endpoint] = {}
        self._calls: dict[int, _Call] = {}
        self._next_call = 0
        self._due: dict[tuple[str, str], float] = {}
        self._weather: dict[str, NetworkFaults] = {}
        self.cuts: dict[tuple[str, str], str] = {}
        """The blocked links: (source host, target host) to the fault that blocks the link."""
        self.failed: list[Exception] = []
        """Errors that no call may raise: anything but an `ElanusError`, and broken invariants."""

    def later(self, delay_s: float, step: Callable[[], None]) -> None:
        """Run `step` after a delay, even if the calling process is paused or dies."""
        self._loop.call_later(delay_s, step, context=contextvars.Context())

    def weather(self, name: str) -> NetworkFaults:
        """Return the host's mutable network faults."""
        return self._weather.setdefault(name, NetworkFaults())

    def serve(self, host: Host, offered: Mapping[type, object], address: str) -> None:
        """Serve these roles at an address until the process ends."""
        incarnation = host.incarnation
        assert incarnation is not None
        endpoint = self._endpoints[address] = _Endpoint(host, incarnation, offered)
        incarnation.on_death.append(partial(self._gone, address, endpoint))

    def _gone(self, address: str, endpoint: _Endpoint) -> None:
        if self._endpoints.get(address) is endpoint:
            del self._endpoints[address]
        for call in [one for one in self._calls.values() if one.server is endpoint]:
            self._break(call, self._rng.random() * 0.01, "the connection was lost")

    async def withdraw(self, host: Host) -> None:
        """Stop listening, and wait up to `GRACE_S` for the process's running calls."""
        for address in [one for one, endpoint in self._endpoints.items() if endpoint.incarnation is host.incarnation]:
            del self._endpoints[address]
        served = [
            call
            for call in self._calls.values()
            if call.server is not None and call.server.incarnation is host.incarnation
        ]
        if under_way := [call.serving for call in served if call.serving is not None]:
            await asyncio.wait(under_way, timeout=GRACE_S)

    def paused(self, host: Host) -> None:
        """Time out the calls waiting for a paused host, unless it resumes in time."""
        for call in [one for one in self._calls.values() if one.server is not None and one.server.host is host]:
            self._break_if_silent(call, host)

    def _break_if_silent(self, call: _Call, host: Host) -> None:
        incarnation = host.incarnation

        def give_up() -> None:
            if incarnation is not None and incarnation.state is State.PAUSED:
                call.fail(ReplyLostError(f"{host.name} does not answer"))

        self._loop.call_later(SILENCE_S, give_up, context=call.incarnation.context)

    def _break(self, call: _Call, after_s: float, why: str) -> None:
        self._loop.call_later(after_s, call.fail, ReplyLostError(why), context=call.incarnation.context)

    def calm(self) -> None:
        """Clear all network faults."""
        self.cuts.clear()
        for weather in self._weather.values():
            weather.calm()

    # --- calls ------------------------------------------------------------------------------------------------------
    async def call(self, caller: Host, address: str, name: str, request: bytes) -> tuple[bool, bytes]:
        """Send a request and return whether it succeeded, with the encoded result or error."""
        incarnation = current_incarnation()
        assert incarnation is not None
        incarnation.check()
        number = self._next_call = self._next_call + 1
        call = _Call(caller, incarnation, self._loop.create_future())
        self._calls[number] = call
        try:
            endpoint = self._endpoints.get(address)
            if endpoint is None:
                self._refuse(call, f"no process is listening at {address}")
            elif (caller.name, endpoint.host.name) in self.cuts and self._rng.random() < 0.3:
                self._strike(self.cuts[caller.name, endpoint.host.name], caller, endpoint.host)
                self._loop.call_later(
                    CONNECT_S, call.fail, UnavailableError(f"no route to {address}"), context=incarnation.context
                )
            else:
                call.server = endpoint
                self._request(call, number, name, request, address)
            return await call.response
        except asyncio.CancelledError:
            if incarnation.state is not State.DEAD:
                self._abandon(call, name)
            raise
        finally:
            self._calls.pop(number, None)

    def _abandon(self, call: _Call, name: str) -> None:
        """Propagate a caller's cancellation to the server, for read-only calls and client calls."""
        server = call.server
        if server is not None and (server.calls[name][0].traits.reads or name.startswith("Frontend.")):
            self._loop.call_later(LATENCY_S_MAX, call.cancel, context=server.incarnation.context)

    def _refuse(self, call: _Call, why: str) -> None:
        self._loop.call_later(LATENCY_S_MAX, call.fail, ProcessGoneError(why), context=call.incarnation.context)

    def _request(self, call: _Call, number: int, name: str, request: bytes, address: str) -> None:
        endpoint = call.server
        assert endpoint is not None
        source, target = call.caller, endpoint.host
        self._trace.note(source.name, "send", f"{target.name} {name} #{number} {zlib.crc32(request):08x}")
        delay_s = self._passage(source, target)
        if delay_s is None:
            self._break(call, SILENCE_S * self._rng.random(), f"the connection to {address} was lost")
            return
        deliver = partial(self._deliver, call, number, name, request, endpoint)
        self._loop.call_later(delay_s, deliver, context=endpoint.incarnation.context)
        if endpoint.incarnation.state is State.PAUSED:
            self._break_if_silent(call, target)
        for host in (source, target):
            if self._likely(host, "double") and endpoint.calls[name][0].traits.effect is not Effect.MORE:
                self._strike("duplicate", source, target)
                self._loop.call_later(delay_s * (1 + self._rng.random()), deliver, context=endpoint.incarnation.context)

    def _deliver(self, call: _Call, number: int, name: str, request: bytes, endpoint: _Endpoint) -> None:
        self._trace.note(endpoint.host.name, "receive", f"{call.caller.name} {name} #{number}")
        serving = self._serve(call, number, name, request, endpoint)
        call.serving = self._loop.create_task(serving, name=name)

    async def _serve(self, call: _Call, number: int, name: str, request: bytes, endpoint: _Endpoint) -> None:
        method, role = endpoint.calls[name]
        good = True
        try:
            result = await role(**method.decode_call(request))
            reply = method.encode_result(result, request)
        except ElanusError as error:
            good, reply = False, encode_error(error)
            if isinstance(error, InvariantError):
                self.failed.append(error)
        except Exception as error:
            # No call may fail this way, unless its process is dead.
            if endpoint.incarnation.state is not State.DEAD:
                self.failed.append(error)
                self._break(call, LATENCY_S_MAX, f"{name} failed")
            raise
        if current_incarnation() is not endpoint.incarnation:
            return
        source, target = endpoint.host, call.caller
        self._trace.note(source.name, "send", f"{target.name} {name} #{number} {zlib.crc32(reply):08x}")
        delay_s = self._passage(source, target)
        if delay_s is None:
            self._break(call, SILENCE_S * self._rng.random(), f"the reply of {name} was lost")
            return
        call.server = None  # A message in flight arrives even if its sender dies.
        self._loop.call_later(delay_s, self._respond, call, (good, reply), context=call.incarnation.context)

    @staticmethod
    def _respond(call: _Call, reply: tuple[bool, bytes]) -> None:
        if not call.response.done():
            call.response.set_result(reply)

    # --- message faults ---------------------------------------------------------------------------------------------
    def _passage(self, source: Host, target: Host) -> float | None:
        """Return a message's latency, or None if it is lost."""
        link = (source.name, target.name)
        if link in self.cuts:
            self._strike(self.cuts[link], source, target)
            return None
        delay_s = LATENCY_S_MIN + self._rng.random() * (LATENCY_S_MAX - LATENCY_S_MIN)
        for host in (source, target):
            weather = self._weather.get(host.name)
            if weather is None:
                continue
            if weather.loss and self._rng.random() < weather.loss:
                self._strike("loss", source, target)
                return None
            if weather.slow_s:
                self._strike("delay", source, target)
                delay_s += self._rng.random() * weather.slow_s
            if weather.reorder and self._rng.random() < weather.reorder:
                delay_s += 0.02 * self._rng.random()
        due_s = self._loop.time() + delay_s
        if due_s < self._due.get(link, 0.0):
            self._strike("reorder", source, target)
        self._due[link] = max(due_s, self._due.get(link, 0.0))
        return delay_s

    def _likely(self, host: Host, kind: str) -> bool:
        weather = self._weather.get(host.name)
        likely = getattr(weather, kind) if weather is not None else 0.0
        return bool(likely) and self._rng.random() < likely

    def _strike(self, fault: str, source: Host, target: Host) -> None:
        self._trace.strike(fault, source.role, source.name, target.name)
        if target.role != source.role:
            self._trace.struck[fault, target.role] += 1


class SimTransport:
    """The transport of one process on the simulated network."""

    def __init__(self, network: Network, host: Host) -> None:
        self._network = network
        self._host = host
        self._served = 0

    async def serve(self, offered: Mapping[type, object]) -> str:
        """Serve roles to other processes and return the address, which differs for each incarnation."""
        self._served += 1
        address = f"{self._host.name}:{self._host.incarnations}.{self._served}"
        self._network.serve(self._host, offered, address)
        return address

    def connect[T](self, address: str, protocol: type[T]) -> T:
        """Return a stub whose calls go through the codec and the network."""
        return cast("T", _Remote(self._network, self._host, address, protocol))

    async def close(self) -> None:
        """Stop listening and let running calls finish."""
        await self._network.withdraw(self._host)


class _Remote:
    """A stub for a role at an address, with exactly the protocol's methods."""

    def __init__(self, network: Network, host: Host, address: str, protocol: type) -> None:
        for name, method in methods(protocol).items():
            full = f"{protocol.__name__}.{name}"
            setattr(self, name, _caller(network, host, address, full, method))


def _caller(network: Network, host: Host, address: str, name: str, method: RoleCall) -> Any:
    async def call(*positional: Any, **named: Any) -> Any:
        good, reply = await network.call(host, address, name, method.encode_call(positional, named))
        if not good:
            raise decode_error(reply)
        return method.decode_result(reply)

    return call
