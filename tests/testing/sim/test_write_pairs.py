"""Concurrent writes of the same rows (T14), and detection of mutants of their rules."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import pytest
from msgspec.structs import replace

from elanus.nodes.proxy.writes import delete, row_edits
from elanus.nodes.streaming import channel
from elanus.nodes.streaming.write_conflicts import fails_guard
from elanus.testing.client import ID, NAME, VALUE, VECTOR, Client, python_values, row, rows
from elanus.testing.sim.scenario import VirtualCluster, simulate
from elanus.testing.sim.write_pairs import LAYOUTS, play_write_pairs


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(0, len(LAYOUTS), 5), marks=pytest.mark.extended),
        pytest.param(range(400), marks=[pytest.mark.extended, pytest.mark.soak]),
    ],
    ids=["each kind of key", "many"],
)
def test_each_row_ends_as_in_one_of_the_two_orders(seeds: range) -> None:
    for seed in seeds:
        play_write_pairs(seed)


def _spares_deletes(write: Any, *arguments: Any) -> bool:
    return write.batch is not None and fails_guard(write, *arguments)


MUTANTS: dict[str, tuple[tuple[str, ...], range, Any, str, Any]] = {
    "a delete is guarded": (("delete by filter", "partial upsert"), range(16), channel, "fails_guard", _spares_deletes),
    "an update follows moved rows": (("update", "partial upsert"), range(4, 100, 16), row_edits, "PASSES_MAX", 1),
}
"""For each rule: the kinds of write to race, the seeds to try, and the patch that disables it."""


@pytest.mark.extended
@pytest.mark.parametrize("rule", MUTANTS)
def test_disabled_rule_is_detected(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    kinds, seeds, owner, name, instead = MUTANTS[rule]
    monkeypatch.setattr(owner, name, instead)
    with pytest.raises(AssertionError, match="T14"):
        for seed in seeds:
            play_write_pairs(seed, kinds=kinds)


@pytest.mark.parametrize("rival", ["edits", "edits with new keys", "whole rows", "flushes"])
def test_slow_delete_ends_beside_a_rival_that_never_stops(rival: str, monkeypatch: pytest.MonkeyPatch) -> None:
    draft_records = delete.Deleter._draft_records

    async def scenario(cluster: VirtualCluster) -> None:
        async def draft_slowly(*arguments: Any) -> Any:
            records = await draft_records(*arguments)
            await asyncio.sleep(0.5)
            return records

        monkeypatch.setattr(delete.Deleter, "_draft_records", draft_slowly)
        has_new_keys = rival == "edits with new keys"
        client = Client(
            cluster, fields=(replace(ID, auto_id=has_new_keys), VECTOR, replace(VALUE, nullable=True), NAME)
        )
        await client.create(properties={"allow_insert_auto_id": "true"} if has_new_keys else {})
        await client.insert(rows(range(5), value=1))

        async def write_until_deleted() -> None:
            keys = list(range(5))
            for number in itertools.takewhile(lambda _: not deleting.done(), itertools.count(100)):
                if rival == "flushes":
                    await client.insert([row(number)])
                    await client.flush()
                elif rival == "whole rows":
                    await client.upsert(rows(keys, value=1))
                else:  # A row that this creates again has no value, and so does not match.
                    changes = [{"id": key, "vector": [0.0, number]} for key in keys]
                    keys = python_values((await client.upsert(changes, partial_update=True)).keys)

        deleting = asyncio.ensure_future(client.delete("value == 1"))
        await write_until_deleted()
        assert deleting.result().delete_count == 5
        assert await client.count("value == 1") == (5 if rival == "whole rows" else 0)

    simulate(scenario)


def test_two_deletes_count_a_row_once() -> None:
    async def scenario(cluster: VirtualCluster) -> None:
        client = Client(cluster)
        await client.create(shard_count=2)
        await client.insert(rows(range(20)))
        replies = await asyncio.gather(*[client.delete("value == 0") for _ in range(3)])
        assert sum(reply.delete_count for reply in replies) == 20

    simulate(scenario)
