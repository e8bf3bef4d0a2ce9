"""A read is planned and searched once whatever it waits for, and its profile shows the plain request's route."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import msgspec
import numpy as np
import pytest

from elanus.base.telemetry.profile import record
from elanus.model.read_shape import ARGUMENTS, shape_of
from elanus.model.reads import ShardRead, VectorQuery
from elanus.model.requests import QueryRequest, SearchRequest
from elanus.model.types import ConsistencyLevel, DataType
from elanus.nodes.query import sealed_reader
from elanus.nodes.streaming import shard_reader
from elanus.search import pending
from elanus.search.plan.searches import SegmentSearchPlan
from elanus.testing.client import STRONG, Client, rows
from elanus.testing.harness.standalone import Options, World, play
from tests.nodes.reads.test_read_plan import BOUNDED

QUERIES = np.zeros((1, 2), np.float32)
SHARD_READ = ShardRead(vchannel="v", level=ConsistencyLevel.BOUNDED)


def count_waits() -> dict[str, float]:
    return {reason: pending._WAITS.of(reason).value for reason in pending.WaitReason}


@pytest.mark.parametrize(
    ("options", "reasons"),
    [
        (Options(), []),
        (Options(), ["consistency", "deletes"]),
        (Options(codec=True), ["query node"]),
        (Options(inline_us_max=15.0), ["threads"]),
    ],
)
def test_profile_names_the_waits_of_the_plain_request(options: Options, reasons: list[str]) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(8)))
        await client.flush()
        await world.settle()
        await client.insert(rows([8]))
        await client.count()

        async def search(deleted_key: int) -> None:
            if "deletes" in reasons:
                await client.delete_ids([deleted_key, *range(100, 10_000)])
            before = count_waits()
            with (
                patch.object(shard_reader, "find_plan", wraps=shard_reader.find_plan) as plans,
                patch.object(
                    SegmentSearchPlan, "read_segment", autospec=True, side_effect=SegmentSearchPlan.read_segment
                ) as segments,
            ):
                await client.search([0, 0], consistency=STRONG if "consistency" in reasons else BOUNDED)
            assert (plans.call_count, segments.call_count) == (1, 2)
            assert [reason for reason, count in count_waits().items() if count > before[reason]] == reasons

        await search(1)
        with record("search", world.process.runtime.clock.monotonic_s) as span:
            await search(2)
        (shard,) = span.finished().named("shard")
        assert (shard.details["plan"], shard.details.get("waited", [])) == ("cached", reasons)

    play(scenario, options)


@pytest.mark.parametrize(
    "read", [SHARD_READ, QueryRequest(), SearchRequest(queries=QUERIES, query_type=DataType.FLOAT_VECTOR)], ids=type
)
def test_every_field_is_in_the_shape_unless_it_is_an_argument(read: Any) -> None:
    for value in ("other", 1 << 70, "\ud800"):
        changed = {name: msgspec.structs.replace(read, **{name: value}) for name in read.__struct_fields__}
        ignored = {name for name, other in changed.items() if shape_of(other) == shape_of(read)}
        assert ignored == set(ARGUMENTS[type(read)])


def test_only_the_number_of_query_vectors_is_in_the_shape() -> None:
    def shape(queries: np.ndarray) -> bytes:
        vector = VectorQuery(field_id=1, metric="L2", k=3, queries=queries)
        return shape_of(msgspec.structs.replace(SHARD_READ, vector=vector))

    assert shape(QUERIES) == shape(QUERIES + 1) != shape(np.zeros((2, 2), np.float32))


def test_busy_query_node_moves_small_reads_to_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.insert(rows(range(8)))
        await client.flush()
        await world.settle()
        monkeypatch.setattr(world.process.streaming._execution, "threads", 2)
        used_threads = []
        for windows in (0, 1.1, 1.1, 5):
            await world.sleep(windows * sealed_reader.WINDOW_S)
            before = count_waits()["threads"]
            assert await client.search([0, 0], 1, consistency=BOUNDED) == [(0, 0.0)]
            used_threads.append(count_waits()["threads"] > before)
        assert used_threads == [False, True, True, False]

    monkeypatch.setattr(sealed_reader, "BUSY_US", 5.0)
    monkeypatch.setattr(sealed_reader, "THREADED_US_MIN", 1.0)
    play(scenario, Options(codec=True))
