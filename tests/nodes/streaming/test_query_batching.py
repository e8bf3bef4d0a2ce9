"""Batched shard reads return the same results as individual ones, in fewer messages."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from typing import Any, cast

import msgspec
import numpy as np
import pytest

from elanus.base.errors import ElanusError, UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.channel import ORIGIN
from elanus.model.errors import ChannelNotAvailableError, SegmentNotFoundError
from elanus.model.reads import QueryResult, ShardRead, VectorQuery
from elanus.model.requests import CollectionReply, CollectionRequest, Consistency
from elanus.model.schema import CollectionSchema
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.codec import encode
from elanus.nodes.protocols.contracts import SegmentRead
from elanus.nodes.protocols.reads import ReadOutcome, SegmentReads, ShardReads, run_read
from elanus.nodes.streaming.query_batching import BatchingCaller
from elanus.testing.fakes import virtual_time
from elanus.testing.fakes.network import MemoryTransport
from elanus.testing.harness.cluster import ClusterOptions, ClusterWorld, play_cluster
from elanus.testing.harness.standalone import outcome
from tests.nodes.node_calls import Client, row

SHARDS = 4
EVENTUALLY = Consistency(level=ConsistencyLevel.EVENTUALLY)
FILTERS = ("", "value < 3", "id in [1, 2, 3, 50, 51]", "value == 99", "no_such_field == 1")


async def filled(world: ClusterWorld) -> tuple[Client, CollectionReply]:
    """Create a collection whose shards have sealed rows, growing rows and deletes."""
    client = Client(cast("Any", world), "c")
    await client.create(shard_count=SHARDS)
    await client.insert([row(number, number % 7) for number in range(200)])
    await client.flush()
    await client.insert([row(number, number % 7) for number in range(200, 240)])
    await client.delete_ids([3, 50, 201])
    assert await client.count() == 237
    return client, await client.proxy.describe_collection(CollectionRequest(collection="c"))


def drawn(rng: random.Random, schema: CollectionSchema) -> ShardRead:
    """Return a random search or query."""
    ids = {field.name: field.field_id for field in schema.fields}
    read = ShardRead(
        vchannel="",
        level=rng.choice(list(ConsistencyLevel)),
        filter=rng.choice(FILTERS),
        output_field_ids=tuple(rng.sample([ids["value"], ids["name"]], rng.randint(0, 2))),
        ignore_growing=rng.random() < 0.2,
        limit=rng.choice([-1, 5, 1000]),
    )
    if rng.random() < 0.4:
        return msgspec.structs.replace(read, count_only=rng.random() < 0.5)
    queries = np.array([[rng.uniform(0, 240), 0.0] for _ in range(rng.randint(1, 3))], np.float32)
    vector = VectorQuery(field_id=ids["vector"], metric="L2", k=rng.randint(1, 60), queries=queries)
    return msgspec.structs.replace(read, vector=vector)


def told(answer: ReadOutcome) -> object:
    """Return a comparable form of a result."""
    return (type(answer), answer.message) if isinstance(answer, ElanusError) else encode(answer)


@pytest.mark.slow
@pytest.mark.parametrize("codec", [False, True], ids=["direct", "codec"])
def test_batched_reads_match_single_calls(codec: bool) -> None:
    """Every node is asked for all shards and rejects, individually, those it does not own."""

    async def scenario(world: ClusterWorld) -> None:
        _, described = await filled(world)
        rng, seen = random.Random(7), Counter[type]()
        nodes = world.members["proxy 1"].process.membership.peers.streaming
        for _ in range(30):
            vchannels = tuple(rng.sample(described.virtual_channels, rng.randint(1, SHARDS)))
            read = drawn(rng, described.schema)
            for node in nodes.values():
                reads = ShardReads(read=read, vchannels=vchannels, at_timestamps=(0,) * len(vchannels))
                alone = [await outcome(run_read(node, one)) for one in reads.each]
                combined = await node.read_shards(reads)
                assert list(map(told, combined)) == list(map(told, alone)), read
                seen.update(map(type, combined))
        assert len(seen) > 3 and seen[ChannelNotAvailableError], seen

    play_cluster(scenario, ClusterOptions(codec=codec, pchannel_count=SHARDS))


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Counter[tuple[str, str]]:
    """Count the reads that cross the network, by target node and method."""
    found, run = Counter[tuple[str, str]](), MemoryTransport._run

    async def counted(self: MemoryTransport, there: MemoryTransport, method: Any, work: Any) -> Any:
        if method.name in ("search", "query", "read_shards", "read_segments"):
            found[there.name, method.name] += 1
        return await run(self, there, method, work)

    monkeypatch.setattr(MemoryTransport, "_run", counted)
    return found


@pytest.mark.slow
def test_a_read_takes_one_call_to_each_node(calls: Counter[tuple[str, str]]) -> None:
    async def scenario(world: ClusterWorld) -> None:
        client, _ = await filled(world)
        calls.clear()
        await client.ids(consistency=EVENTUALLY)
        assert calls == {("streaming 1", "read_shards"): 1, ("query 1", "read_segments"): 1}
        calls.clear()
        await client.search([7.0, 0.0], consistency=EVENTUALLY)
        assert calls == {("streaming 1", "read_shards"): 1, ("query 1", "read_segments"): 1}

    play_cluster(scenario, ClusterOptions(pchannel_count=SHARDS, streaming=1, query=1))


# --- batched segment reads ---
def part(segment_id: int, vector: VectorQuery | None = None) -> SegmentRead:
    read = ShardRead(vchannel=f"v{segment_id}", level=ConsistencyLevel.BOUNDED, vector=vector)
    return SegmentRead(segment_ids=(segment_id,), deletes_through=ORIGIN, read=read)


def test_shared_query_vectors_are_sent_once() -> None:
    one, other = (VectorQuery(field_id=1, metric="L2", k=3, queries=np.ones((1, 999), np.float32)) for _ in range(2))
    reads = [part(1, one), part(2, one), part(3, other)]
    packed = SegmentReads.of(reads)
    assert [found.read.vector for found in packed.each] == [one, one, other]
    assert [found.read.vchannel for found in packed.each] == ["v1", "v2", "v3"]
    assert 2 * 4 * 999 < len(encode(packed)) < 3 * 4 * 999
    assert SegmentReads.of([part(1), part(2)]).each == (part(1), part(2))


class Node:
    """A fake node that returns as many rows as the segment id and rejects segment 0. `fails` fails every call."""

    def __init__(self) -> None:
        self.calls: list[int] = []
        self.fails = False

    async def query(self, read: SegmentRead) -> QueryResult:
        self.calls.append(1)
        return await self._found(read)

    async def read_segments(self, reads: SegmentReads) -> tuple[ReadOutcome, ...]:
        self.calls.append(len(reads.reads))
        if self.fails:
            raise UnavailableError("not now")
        return tuple([await outcome(self._found(one)) for one in reads.each])

    async def _found(self, read: SegmentRead) -> QueryResult:
        if not read.segment_ids[0]:
            raise SegmentNotFoundError(0)
        return QueryResult(row_count=read.segment_ids[0])


def played(scenario: Callable[[Runtime, Node, Callable[[int], Any]], Any]) -> None:
    async def main(runtime: Runtime) -> None:
        node, combined = Node(), BatchingCaller(runtime.clock)
        await scenario(runtime, node, lambda number: outcome(combined.read(cast("Any", node), part(number))))

    virtual_time.run(main)


def test_nearly_simultaneous_reads_are_batched() -> None:
    async def scenario(runtime: Runtime, node: Node, call: Callable[[int], Any]) -> None:
        async def later(number: int) -> Any:
            await runtime.clock.sleep(0)
            return await call(number)

        one, nothing, three, last = await asyncio.gather(call(1), call(0), later(3), later(4))
        assert [one.row_count, three.row_count, last.row_count] == [1, 3, 4]
        assert isinstance(nothing, SegmentNotFoundError)
        assert node.calls == [4]
        assert (await call(5)).row_count == 5
        assert node.calls == [4, 1]

    played(scenario)


def test_failed_call_fails_only_its_own_batch() -> None:
    async def scenario(runtime: Runtime, node: Node, call: Callable[[int], Any]) -> None:
        node.fails = True
        found = await asyncio.gather(call(1), call(2))
        assert [type(one) for one in found] == [UnavailableError] * 2 and found[0] is not found[1]
        node.fails = False
        assert [one.row_count for one in await asyncio.gather(call(1), call(2))] == [1, 2]

    played(scenario)


def test_cancelled_read_does_not_block_its_batch() -> None:
    async def scenario(runtime: Runtime, node: Node, call: Callable[[int], Any]) -> None:
        first, second = asyncio.ensure_future(call(1)), asyncio.ensure_future(call(2))
        await runtime.clock.sleep(0)
        first.cancel()
        assert isinstance(await second, ElanusError)
        assert (await call(2)).row_count == 2
        assert node.calls == [1]

    played(scenario)
