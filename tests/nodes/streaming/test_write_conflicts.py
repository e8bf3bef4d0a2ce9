"""Conditional writes share WAL batches, but never with another write of the same keys."""

from __future__ import annotations

import asyncio
import random

import pytest

from elanus.model.requests import Comparison, WriteCondition
from elanus.nodes.streaming.channel import Channel
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import Client, row, run

NEWER = WriteCondition("value", Comparison.GREATER)


@pytest.fixture
def batches(monkeypatch: pytest.MonkeyPatch) -> list[list[tuple[list[int], bool]]]:
    """Record, for each write of each batch, the keys it replaces and whether it is conditional."""
    seen: list[list[tuple[list[int], bool]]] = []
    take = Channel._take_batch

    def noted(self: Channel) -> list:
        batch = take(self)
        writes = [one.write for one in batch if one.write is not None and one.write.delete_keys is not None]
        if writes:
            seen.append([(one.delete_keys.values.tolist(), one.guard_timestamp is not None) for one in writes])
        return batch

    monkeypatch.setattr(Channel, "_take_batch", noted)
    return seen


def test_writes_of_different_rows_share_a_batch(batches: list[list[tuple[list[int], bool]]]) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert([row(key) for key in range(20)])
        await asyncio.gather(*[client.upsert([{"id": key, "value": 1}], condition=NEWER) for key in range(20)])
        assert await client.values() == dict.fromkeys(range(20), 1)

    run(scenario, Options(pchannel_count=1))
    assert max(map(len, batches)) > 5


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(4))
def test_a_guard_sees_all_earlier_writes_of_its_keys(seed: int, batches: list[list[tuple[list[int], bool]]]) -> None:
    """Many clients write a few rows concurrently: the highest version wins, and each write reports whether
    it applied.
    """

    async def scenario(world: World) -> None:
        rng, client = random.Random(seed), Client(world)
        await client.create()
        for turn in range(6):
            sent = [(rng.sample(range(4), 2), 100 * turn + number) for number in range(12)]
            replies = await asyncio.gather(
                *[client.upsert([row(key, value) for key in keys], condition=NEWER) for keys, value in sent]
            )
            written: dict[int, list[int]] = {}
            for (keys, value), reply in zip(sent, replies, strict=True):
                for position in reply.written.tolist():
                    written.setdefault(keys[position], []).append(value)
            found = await client.values()
            for key in {key for keys, _ in sent for key in keys}:
                assert found[key] == max(written[key]) == max(value for keys, value in sent if key in keys)
            if turn % 2:
                await client.flush()

    run(scenario, Options(pchannel_count=1), seed=seed)
    for batch in batches:
        for number, (keys, is_guarded) in enumerate(batch):
            assert not is_guarded or all(set(keys).isdisjoint(earlier) for earlier, _ in batch[:number])
