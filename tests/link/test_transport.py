"""Conformance of the inter-process transport, which distinguishes a lost reply from an undelivered call."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Protocol

import pytest

from elanus.base.call_ticket import CURRENT_TICKET, Ticket, current_ticket
from elanus.base.errors import Action, InvariantError, OverloadedError, ReplyLostError, UnavailableError
from elanus.base.runtime.system import RealRuntime, real_runtime
from elanus.link.transport import FORMAT, Hello, Link, StreamTransport, mismatch
from elanus.nodes.protocols.call_traits import Effect, call
from elanus.nodes.protocols.transport import NotOfferedError
from elanus.testing.conformance.cases import case_name
from elanus.testing.conformance.transport import (
    CASES,
    Case,
    Desk,
    Network,
    Postman,
    a_lost_reply_is_an_unknown_outcome,
    raised,
    until,
)
from tests.support.services import free_port, pause_process

HERE = Path(__file__).resolve().parent


@dataclass
class Loopback:
    """Members on ports of this machine, all in one process."""

    runtime: RealRuntime
    link: Link = field(default_factory=lambda: Link("127.0.0.1:0", "cluster", keep_alive_s=0.5, grace_s=2.0))
    reported: list[BaseException] = field(default_factory=list)
    calls: list[tuple[str, int]] = field(default_factory=list)

    def join(self, link: Link | None = None) -> StreamTransport:
        return StreamTransport(
            link or self.link,
            self.runtime,
            report=self.reported.append,
            observe=lambda name, code, seconds: self.calls.append((name, code)),
        )


def play(scenario: Callable[[Loopback], Awaitable[None]]) -> None:
    async def run() -> None:
        runtime = real_runtime(lambda name, error: None)
        try:
            await scenario(Loopback(runtime))
        finally:
            await runtime.stop_tasks()
            runtime.close()

    asyncio.run(run())


@pytest.mark.extended
@pytest.mark.parametrize("case", CASES, ids=case_name)
def test_case(case: Case) -> None:
    play(case)


def test_case_over_a_unix_socket(tmp_path: Path) -> None:
    async def scenario(network: Loopback) -> None:
        callee, member = Desk(), network.join(replace(network.link, listen=f"unix:{tmp_path}/socket"))
        address = await member.serve({Postman: callee})
        assert await network.join().connect(address, Postman).add(1) == 2
        await member.close()

    play(scenario)


class Builder(Protocol):
    @call(Effect.SAME, lasts=True)
    async def wait(self, seconds: float) -> int: ...


def test_long_running_call_keeps_a_node_busy_but_does_not_delay_its_close() -> None:
    async def scenario(network: Loopback) -> None:
        callee, member = Desk(), network.join(replace(network.link, grace_s=3600.0))
        builder = network.join().connect(await member.serve({Builder: callee}), Builder)
        assert await builder.wait(0.0) == 1 and not member.is_busy()
        running = asyncio.ensure_future(raised(builder.wait(3600.0)))
        await until(member.is_busy)
        await asyncio.wait_for(member.close(), 60.0)
        assert isinstance(await running, ReplyLostError)

    play(scenario)


class RowReader(Protocol):
    @call(Effect.NOTHING, is_queued=True)
    async def read(self, number: int) -> tuple[str, float]: ...
    @call(Effect.NOTHING)
    async def ping(self) -> tuple[str, float]: ...


def test_read_waits_under_its_clients_ticket_and_other_calls_have_none() -> None:
    async def scenario(network: Loopback) -> None:
        now_s = network.runtime.clock.monotonic_s

        class Node:
            async def read(self, number: int) -> tuple[str, float]:
                return await self.ping()

            async def ping(self) -> tuple[str, float]:
                ticket = current_ticket()
                return ("", 0.0) if ticket is None else (ticket.account[0], ticket.deadline_s - now_s())

        member = network.join()
        node = network.join().connect(await member.serve({RowReader: Node()}), RowReader)
        assert await node.read(0) == ("", 0.0)
        CURRENT_TICKET.set(ticket := Ticket(("ada", "shop"), ("127.0.0.1:5", 1), now_s() + 1000))
        user, remaining_s = await node.read(1)
        assert user == "ada" and 500 < remaining_s <= 1000 and await node.ping() == ("", 0.0)
        ticket.deadline_s = now_s() - 1
        outcomes = await asyncio.gather(*map(node.read, range(200)), return_exceptions=True)
        assert any(isinstance(outcome, OverloadedError) for outcome in outcomes)
        await member.close()

    play(scenario)


class Wire:
    """A TCP relay whose connections can be cut or silently stalled."""

    def __init__(self) -> None:
        self.writers: list[asyncio.StreamWriter] = []
        self.flowing = asyncio.Event()
        self.flowing.set()

    async def start(self, host: str, port: int) -> int:
        async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            onward_reader, onward = await asyncio.open_connection(host, port)
            self.writers += [writer, onward]
            await asyncio.gather(self._pump(reader, onward), self._pump(onward_reader, writer))

        server = await asyncio.start_server(relay, "127.0.0.1", 0)
        return int(server.sockets[0].getsockname()[1])

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(65536):
                await self.flowing.wait()
                writer.write(data)
        except ConnectionError:
            pass

    def cut(self) -> None:
        for writer in self.writers:
            writer.transport.abort()


class Relayed:
    """A network whose connections pass through a `Wire`."""

    def __init__(self, network: Loopback, wire: Wire) -> None:
        self._network = network
        self._wire = wire

    def join(self) -> StreamTransport:
        transport = self._network.join()
        serve = transport.serve

        async def through_wire(offered: object) -> str:
            target, _, token = (await serve(offered)).partition("#")  # type: ignore[arg-type]
            port = await self._wire.start("127.0.0.1", int(target.rpartition(":")[2]))
            return f"127.0.0.1:{port}#{token}"

        transport.serve = through_wire  # type: ignore[method-assign]
        return transport


def test_a_cut_connection_is_an_unknown_outcome() -> None:
    async def scenario(network: Loopback) -> None:
        wire = Wire()
        relayed: Network = Relayed(network, wire)
        await a_lost_reply_is_an_unknown_outcome(relayed, wire.cut)

    play(scenario)


@pytest.mark.slow
def test_keep_alive_detects_silent_peer() -> None:
    async def scenario(network: Loopback) -> None:
        wire = Wire()
        await a_lost_reply_is_an_unknown_outcome(Relayed(network, wire), wire.flowing.clear)

    play(scenario)


@pytest.mark.extended
def test_paused_process_times_out_and_successor_is_not_mistaken_for_it() -> None:
    async def scenario(network: Loopback) -> None:
        port = free_port()
        first = await serve_apart(port)
        postman = network.join().connect(first.address, Postman)
        assert await postman.add(1) == 2
        pause_process(first.process.pid)
        assert (await raised(postman.add(1))).action is Action.UNKNOWN
        first.process.kill()
        first.process.wait()
        assert isinstance(await raised(postman.add(1)), UnavailableError)
        second = await serve_apart(port)
        await asyncio.sleep(0.5)
        error = await raised(postman.add(1))
        assert isinstance(error, UnavailableError), repr(error)
        assert await network.join().connect(second.address, Postman).add(1) == 2
        second.process.kill()
        second.process.wait()

    play(scenario)


@dataclass
class Apart:
    """A member in a process of its own."""

    process: subprocess.Popen[str]
    address: str


async def serve_apart(port: int) -> Apart:
    """Start a member on this port and read its address."""
    return await asyncio.to_thread(_serve_apart, port)


def _serve_apart(port: int) -> Apart:
    process = subprocess.Popen(
        [sys.executable, str(HERE / "link_member.py"), str(port)],
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": str(HERE)},
    )
    assert process.stdout is not None
    return Apart(process, process.stdout.readline().strip())


def test_read_is_cancelled_with_its_caller() -> None:
    async def scenario(network: Loopback) -> None:
        callee, member = Desk(), network.join()
        postman = network.join().connect(await member.serve({Postman: callee}), Postman)
        running = asyncio.ensure_future(postman.search(30.0))
        await until(lambda: callee.begun == 1)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        await until(lambda: callee.cancelled == 1)
        await member.close()

    play(scenario)


def test_slow_call_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(network: Loopback) -> None:
        network.link = replace(network.link, keep_alive_s=0.05)
        callee, member = Desk(), network.join()
        postman = network.join().connect(await member.serve({Postman: callee}), Postman)
        error = await raised(postman.search(30.0))
        assert isinstance(error, ReplyLostError) and "within 0.1 s" in error.message
        await until(lambda: callee.cancelled == 1)
        await member.close()

    monkeypatch.setattr("elanus.link.transport.CALL_S_MAX", 0.1)
    play(scenario)


def older() -> type:
    """Return an older version of `Postman` that lacks most of its methods."""

    class Postman(Protocol):
        async def add(self, one: int, other: int = 1) -> int: ...

    return Postman


def test_method_unknown_to_peer_raises_not_offered() -> None:
    async def scenario(network: Loopback) -> None:
        callee, member = Desk(), network.join()
        postman = network.join().connect(await member.serve({older(): callee}), Postman)
        assert isinstance(await raised(postman.wait(0.0)), NotOfferedError)
        assert await postman.add(1) == 2 and not callee.begun
        await member.close()

    play(scenario)


def test_peer_of_another_cluster_is_rejected() -> None:
    async def scenario(network: Loopback) -> None:
        member = network.join()
        address = await member.serve({Postman: Desk()})
        stranger = network.join(replace(network.link, cluster_id="other"))
        error = await raised(stranger.connect(address, Postman).add(1))
        assert isinstance(error, UnavailableError)
        assert "belongs to cluster cluster" in error.message
        await member.close()

    play(scenario)


class Broken(Desk):
    """A role that raises errors outside its contract."""

    async def add(self, one: int, other: int = 1) -> int:
        raise InvariantError("this cannot be") if one else ZeroDivisionError


def test_unexpected_error_is_logged_by_server_and_unknown_outcome_for_client() -> None:
    async def scenario(network: Loopback) -> None:
        member = network.join()
        postman = network.join().connect(await member.serve({Postman: Broken()}), Postman)
        for number, kind in ((1, InvariantError), (0, ZeroDivisionError)):
            assert isinstance(await raised(postman.add(number)), ReplyLostError)
            assert isinstance(network.reported.pop(), kind)
        assert network.calls == [("Postman.add", 5), ("Postman.add", 5)]
        await member.close()

    play(scenario)


def test_handshake_mismatch_reasons() -> None:
    hello = Hello(format=FORMAT, cluster_id="c", token="t")
    assert "release" in mismatch(hello, "c", "t")
    assert "another process" in mismatch(hello, "c", "u")
    assert "cluster c" in mismatch(hello, "d", "t")
    assert "format" in mismatch(Hello(format=FORMAT + 1, cluster_id="c", token="t"), "c", "t")
