"""A whole server on segments that count as large: lazy verification, deferred indexes, key filters and slow loads."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from elanus.base.errors import QuarantinedError
from elanus.index.native.graph import KernelGraph
from elanus.model.errors import ReadTimeoutError
from elanus.nodes.proxy.shard_router import RETRY_DEADLINE_S
from elanus.nodes.query import warmup
from elanus.nodes.query.node import QueryNode
from elanus.nodes.streaming.delegator import READ_WAIT_S
from elanus.segment.formats import mapped_column
from elanus.segment.formats.key_index import KeyIndex
from elanus.testing.client import REPEATED_KEYS
from elanus.testing.harness.standalone import Options, World, play
from tests.containment.stores import DAMAGES, ROW_COUNT, disk_of, fill, keys_of, path_of
from tests.nodes.node_calls import FIELDS, TEXT_ID, Client, refused, row, rows, run
from tests.support.small_blocks import shrink_blocks

pytestmark = pytest.mark.slow

NEAREST = [(900, 0.0), (899, 1.0)]


@pytest.fixture(autouse=True)
def all_is_large(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink_blocks(monkeypatch, 256, fence_rows=512, row_addressed_bytes_min=1 << 18, fetched_column_bytes_max=1 << 16)
    monkeypatch.setattr(warmup, "DEFERRED_BYTES_MIN", 0)


def test_damage_is_found_by_the_first_read_that_meets_it() -> None:
    async def scenario(world: World) -> None:
        client, other = await fill(world)
        key = (await keys_of(world))["vectors"]
        DAMAGES["flipped"](disk_of(world), path_of(world, key))
        await world.restart()
        assert await client.rows("id == 1000") == [row(1000)]
        assert await client.search([900, 0], 2, filter="id in [899, 900, 1000]") == NEAREST
        await refused(client.rows(), QuarantinedError, key)
        assert await other.ids() == [1]

    play(scenario, Options(codec=True))


def test_an_index_is_opened_by_the_first_search_and_replaced_if_damaged() -> None:
    async def scenario(world: World) -> None:
        client, _ = await fill(world)
        await world.restart()
        assert await client.search([900, 0], 2) == NEAREST
        key = (await keys_of(world))["index"]
        disk_of(world).damage(path_of(world, key), 100, 1)
        await world.restart()
        assert await client.count() == ROW_COUNT - 1
        assert key in (await keys_of(world)).values()
        assert await client.search([900, 0], 2) == NEAREST
        await world.settle()
        assert key not in (await keys_of(world)).values()

    play(scenario)


@pytest.mark.extended
def test_planning_a_graph_search_verifies_no_vectors(monkeypatch: pytest.MonkeyPatch) -> None:
    """Plans are made on the event loop."""
    vectors = np.random.default_rng(1).standard_normal((5000, 128)).tolist()
    were_verified, scored_by = list[bool](), KernelGraph.scored_by

    def observe(graph: KernelGraph, column: Any) -> KernelGraph:
        were_verified.append(not isinstance(column, mapped_column.MappedVectors) or column.column.is_verified)
        return scored_by(graph, column)

    async def scenario(world: World) -> None:
        client = Client(world, fields=(FIELDS[0], replace(FIELDS[1], type_params={"dim": "128"})))
        await client.create(index_type="AUTOINDEX")
        await client.insert([{"id": key, "vector": vector} for key, vector in enumerate(vectors)])
        await client.flush()
        await client.wait_indexed()
        await world.restart()
        monkeypatch.setattr(KernelGraph, "scored_by", observe)
        for _ in range(2):  # The background verifies them after the first.
            assert await client.search(vectors[7], 1, filter="id < 100") == [(7, 0.0)]
            await world.sleep(5)

    play(scenario, Options(growing_bytes_max=1 << 26, segment_bytes_max=1 << 26))
    assert were_verified and all(were_verified)


@pytest.mark.parametrize("codec", [False, True])
def test_gets_and_deletes_of_scattered_keys_visit_few_segments(codec: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    visits: list[KeyIndex] = []
    position = KeyIndex._position

    def counted(index: KeyIndex, *arguments: Any, **named: Any) -> int:
        visits.append(index)
        return position(index, *arguments, **named)

    monkeypatch.setattr(KeyIndex, "_position", counted)

    async def scenario(world: World) -> None:
        client = Client(world, fields=(TEXT_ID, *FIELDS[1:]))
        await client.create(properties=REPEATED_KEYS)
        for first in range(12):
            await client.insert([row(one, id=f"k{one:03d}") for one in range(first, 240, 12)])
            await client.flush()
        assert await client.ids('id in ["k100"]') == ["k100"] and len(set(visits)) == 12
        await world.sleep(1)
        visits.clear()
        await client.delete_ids(["k101"])
        await client.upsert([row(0, id="k102")])
        assert await client.ids('id in ["k100", "k101", "k102", "k1035"]') == ["k100", "k102"]
        assert len(set(visits)) == 3
        assert await client.count() == 239

    run(scenario, Options(codec=codec, compacts=False, query_nodes=1 + codec))


@pytest.mark.parametrize("delay_s", [READ_WAIT_S + RETRY_DEADLINE_S / 2, 5 * READ_WAIT_S])
@pytest.mark.parametrize("is_progressing", [True, False])
def test_a_read_waits_until_the_retry_deadline_or_while_the_load_progresses(
    is_progressing: bool, delay_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows([1]))
        await client.flush()
        name = "_fold_deletes" if is_progressing else "load"
        step = getattr(QueryNode, name)

        async def slowly(*arguments: Any, **named: Any) -> None:
            await world.sleep(delay_s)
            await step(*arguments, **named)

        monkeypatch.setattr(QueryNode, name, slowly)
        await world.restart()
        if is_progressing or delay_s < READ_WAIT_S + RETRY_DEADLINE_S:
            assert await client.ids() == [1]
        else:
            await refused(client.ids(), ReadTimeoutError, "not serviceable")

    play(scenario, Options(codec=True))
