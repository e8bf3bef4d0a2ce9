"""The conformance suite for `Transport`.

    @pytest.mark.parametrize("case", CASES, ids=case_name)
    def test_conforms(case):
        asyncio.run(case(my_network))

A case takes a network that creates one transport per member, and raises AssertionError on failure. The central property
is what an error proves: *unavailable* means that the call never ran, and *unknown* proves nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol

import msgspec
import numpy as np
import pyarrow as pa

from elanus.base.errors import Action, ElanusError, ReplyLostError, UnavailableError
from elanus.model.columns import Batch, Column
from elanus.model.errors import BadParameterError, CollectionNotFoundError, DeletesBehindError
from elanus.nodes.protocols.call_traits import reads
from elanus.nodes.protocols.transport import ProcessGoneError, Transport


class Network(Protocol):
    """A set of members that can reach each other."""

    def join(self) -> Transport:
        """Return the transport of a new member."""
        ...


Case = Callable[[Network], Awaitable[None]]


class Parcel(msgspec.Struct, frozen=True, kw_only=True):
    """A test value with fields of every kind."""

    name: str
    batch: Batch
    count: int = 7
    counts: dict[int, tuple[int, ...]] = {}


class Postman(Protocol):
    """The RPC protocol that the cases use."""

    async def echo(self, parcel: Parcel) -> Parcel: ...
    async def add(self, one: int, other: int = 1) -> int: ...
    async def refuse(self, kind: str) -> None: ...
    async def wait(self, seconds: float) -> int: ...

    @reads
    async def search(self, seconds: float) -> int: ...


class Stranger(Protocol):
    """A protocol that no member serves."""

    async def call(self) -> int: ...


ERRORS: Final[dict[str, ElanusError]] = {
    "bad": BadParameterError("no such thing"),
    "collection": CollectionNotFoundError("default", "films"),
    "behind": DeletesBehindError("behind"),
    "later": UnavailableError("starting"),
}


class Desk:
    """Implements `Postman`, counting the calls that were `begun`, `done` and `cancelled`."""

    def __init__(self) -> None:
        self.begun = 0
        self.done = 0
        self.cancelled = 0

    async def echo(self, parcel: Parcel) -> Parcel:
        return parcel

    async def add(self, one: int, other: int = 1) -> int:
        return one + other

    async def refuse(self, kind: str) -> None:
        raise ERRORS[kind]

    async def wait(self, seconds: float) -> int:
        self.begun += 1
        await asyncio.sleep(seconds)
        self.done += 1
        return self.done

    async def search(self, seconds: float) -> int:
        self.begun += 1
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError:
            self.cancelled += 1
            raise
        self.done += 1
        return self.done


async def raised(call: Awaitable[Any]) -> ElanusError:
    """Return the error that the call raises."""
    try:
        await call
    except ElanusError as error:
        return error
    raise AssertionError("nothing was raised")


async def until(condition: Callable[[], bool], seconds: float = 10.0) -> None:
    """Poll until the condition holds."""
    for _ in range(int(seconds / 0.01)):
        if condition():
            return
        await asyncio.sleep(0.01)
    raise AssertionError("the condition never became true")


async def _pair(network: Network) -> tuple[Desk, Transport, Transport, Postman]:
    callee, server, client = Desk(), network.join(), network.join()
    address = await server.serve({Postman: callee})
    return callee, server, client, client.connect(address, Postman)


def _parcel(rows: int, dim: int) -> Parcel:
    words = pa.array([f"word {number % 97}" for number in range(rows)])
    columns = {
        1: Column(np.arange(rows, dtype=np.int64)),
        2: Column(np.arange(rows * dim, dtype=np.float32).reshape(rows, dim)),
        3: Column(words, np.arange(rows) % 3 != 0),
    }
    return Parcel(name="ü", batch=Batch(rows, columns), counts={5: (1, 2), 6: ()})


async def values_round_trip(network: Network) -> None:
    _, server, client, postman = await _pair(network)
    for rows in (0, 1, 100):
        sent = _parcel(rows, 4)
        got = await postman.echo(sent)
        assert (got.name, got.count, got.counts) == (sent.name, sent.count, sent.counts)
        for number, column in sent.batch.columns.items():
            other = got.batch.columns[number]
            assert (other.valid is None) == (column.valid is None)
            assert np.array_equal(np.asarray(other.values), np.asarray(column.values))
    assert await postman.add(2) == 3
    assert await postman.add(2, other=5) == 7
    await _close(server, client)


async def large_messages_pass_both_ways(network: Network) -> None:
    _, server, client, postman = await _pair(network)
    sent = _parcel(30_000, 512)
    got = await postman.echo(sent)
    assert np.array_equal(np.asarray(got.batch.columns[2].values), np.asarray(sent.batch.columns[2].values))
    await _close(server, client)


async def errors_keep_their_class_and_text(network: Network) -> None:
    _, server, client, postman = await _pair(network)
    for kind, error in ERRORS.items():
        met = await raised(postman.refuse(kind))
        assert (type(met), met.message, met.code, met.action) == (type(error), error.message, error.code, error.action)
    await _close(server, client)


async def calls_run_concurrently(network: Network) -> None:
    _, server, client, postman = await _pair(network)
    started = asyncio.get_running_loop().time()
    await asyncio.gather(*(postman.wait(0.2) for _ in range(100)))
    assert asyncio.get_running_loop().time() - started < 5.0
    assert await asyncio.gather(*(postman.add(number) for number in range(300))) == list(range(1, 301))
    await _close(server, client)


async def two_members_serve_independently(network: Network) -> None:
    one, other, client = network.join(), network.join(), network.join()
    desks = Desk(), Desk()
    addresses = await one.serve({Postman: desks[0]}), await other.serve({Postman: desks[1]})
    assert addresses[0] != addresses[1]
    await client.connect(addresses[1], Postman).wait(0.0)
    assert (desks[0].done, desks[1].done) == (0, 1)
    await _close(one, other, client)


async def a_member_calls_itself(network: Network) -> None:
    callee, member = Desk(), network.join()
    address = await member.serve({Postman: callee})
    assert await member.connect(address, Postman).add(1) == 2
    await _close(member)


async def an_unknown_call_is_not_delivered(network: Network) -> None:
    server, client = network.join(), network.join()
    address = await server.serve({Postman: Desk()})
    error = await raised(client.connect(address, Stranger).call())
    assert isinstance(error, UnavailableError), repr(error)
    await _close(server, client)


async def a_member_that_left_was_not_reached(network: Network) -> None:
    """The first call may still be written to the closing connection, in which case its outcome is unknown."""
    callee, server, client, postman = await _pair(network)
    await postman.wait(0.0)
    await server.close()
    first = await raised(postman.wait(0.0))
    assert isinstance(first, UnavailableError | ReplyLostError), repr(first)
    for _ in range(3):
        error = await raised(postman.wait(0.0))
        assert isinstance(error, UnavailableError), repr(error)
    assert isinstance(error, ProcessGoneError), repr(error)
    assert callee.begun == 1
    await _close(client)


async def a_successor_does_not_get_its_predecessors_calls(network: Network) -> None:
    _, server, client, postman = await _pair(network)
    await server.close()
    callee, successor = Desk(), network.join()
    address = await successor.serve({Postman: callee})
    assert isinstance(await raised(postman.wait(0.0)), UnavailableError)
    assert await client.connect(address, Postman).wait(0.0) == 1
    assert callee.begun == 1
    await _close(successor, client)


async def a_write_continues_after_its_caller_is_cancelled(network: Network) -> None:
    callee, server, client, postman = await _pair(network)
    running = asyncio.ensure_future(postman.wait(0.3))
    await until(lambda: callee.begun == 1)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    await until(lambda: callee.done == 1)
    await _close(server, client)


async def a_member_that_leaves_ends_what_it_began(network: Network) -> None:
    callee, server, client, postman = await _pair(network)
    running = asyncio.ensure_future(postman.wait(0.3))
    await until(lambda: callee.begun == 1)
    await server.close()
    assert await running == 1
    await _close(client)


async def _close(*members: Transport) -> None:
    for member in members:
        await member.close()


CASES: Final[tuple[Case, ...]] = (
    values_round_trip,
    large_messages_pass_both_ways,
    errors_keep_their_class_and_text,
    calls_run_concurrently,
    two_members_serve_independently,
    a_member_calls_itself,
    an_unknown_call_is_not_delivered,
    a_member_that_left_was_not_reached,
    a_successor_does_not_get_its_predecessors_calls,
    a_write_continues_after_its_caller_is_cancelled,
    a_member_that_leaves_ends_what_it_began,
)


# --- broken connections ---------------------------------------------------------------------------------------------
async def a_lost_reply_is_an_unknown_outcome(network: Network, break_connections: Callable[[], None]) -> None:
    """A connection that breaks during a call gives an unknown outcome. Only for networks that can be broken."""
    callee, server, client, postman = await _pair(network)
    running = asyncio.ensure_future(postman.wait(0.5))
    await until(lambda: callee.begun == 1)
    break_connections()
    error = await raised(running)
    assert error.action is Action.UNKNOWN, repr(error)
    await until(lambda: callee.done == 1)
    await _close(server, client)
