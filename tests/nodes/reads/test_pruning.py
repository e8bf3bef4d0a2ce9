"""Segment pruning by filter does not change results."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import pytest

from elanus.expr import Filter
from elanus.model.requests import QueryRequest
from elanus.model.schema import FieldSchema
from elanus.model.segment import SegmentEntry
from elanus.model.types import DataType
from elanus.search.pruning import SegmentRanges
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import FIELDS, ID, STRONG, TEXT_ID, VALUE, VECTOR, Client, Row, python_values, row, run

PRICE = FieldSchema(0, "price", DataType.DOUBLE, nullable=True)
FILTERS = (
    "value < 10",
    "value >= 25 and price < 2.5",
    "value == 12 or price is null",
    "not (value > 5)",
    "not (price > 2.5)",
    "name like 'n1%'",
    "name is null",
    "id in ['k007', 'k031', 'none']",
    "id > 'k020' and color == 'red'",
    "color == 'red'",
    "value in [3, 4, 34]",
    "value > 1000",
    "10 <= value < 12",
)


def rows(first: int, count: int) -> list[Row]:
    """Return rows with increasing values, like timestamps; some prices and names are null."""
    return [
        row(
            number,
            number,
            id=f"k{number:03}",
            price=None if number % 7 == 0 else number / 8,
            name=None if number % 5 == 0 else f"n{number}",
            color="red" if number % 2 else "blue",
        )
        for number in range(first, first + count)
    ]


async def filled(client: Client) -> None:
    """Create four sealed segments in each of two shards, some with deletes, plus growing rows."""
    await client.create(dynamic=True, shard_count=2)
    for first in range(0, 32, 8):
        await client.insert(rows(first, 8))
        await client.flush()
    await client.insert(rows(32, 8))
    await client.delete("value in [3, 10, 11, 33]")


async def query(client: Client, text: str, outputs: tuple[str, ...], **params: str) -> list[list[Any]]:
    """Return the result columns of a query."""
    request = QueryRequest(
        collection=client.name, filter=text, output_fields=outputs, params=params, consistency=STRONG
    )
    return [python_values(field.column) for field in (await client.proxy.query(request)).fields]


async def answers(client: Client, text: str) -> list[Any]:
    """Return the results of every kind of read."""
    return [
        await client.rows(text),
        await client.rows(text, limit=3, offset=1),
        await client.count(text),
        await query(client, text, ("name", "count(*)", "max(value)"), group_by_fields="name"),
        await query(client, text, ("name", "value"), order_by_fields="value:desc", limit="5"),
        await client.search_rows([20, 0], 6, filter=text, output_fields=("value", "name", "color")),
        await client.search([20, 0], 6, filter=text, params={"group_by_field": "name"}),
    ]


@pytest.mark.extended
def test_pruning_does_not_change_results(monkeypatch: pytest.MonkeyPatch) -> None:
    everything: Callable[..., Sequence[SegmentEntry]] = lambda self, filter_: self._entries  # noqa: E731

    async def scenario(world: World) -> None:
        client = Client(world, fields=(TEXT_ID, *FIELDS[1:], PRICE))
        await filled(client)
        for text in FILTERS:
            found = await answers(client, text)
            with monkeypatch.context() as patch:
                patch.setattr(SegmentRanges, "needed", everything)
                assert await answers(client, text) == found, text

    run(scenario, Options(compacts=False))


CLUSTERED = (ID, VECTOR, msgspec.structs.replace(VALUE, is_clustering_key=True))


@pytest.mark.extended
def test_selective_filter_on_clustered_collection_opens_few_segments() -> None:
    """A filter that passes 1 % of the rows opens at most 5 % of the segments."""
    opened: list[float] = []
    needed = SegmentRanges.needed

    def noted(self: SegmentRanges, filter_: Filter | None) -> Sequence[SegmentEntry]:
        found = needed(self, filter_)
        opened.append(len(found) / len(needed(self, None)))
        return found

    async def scenario(world: World) -> None:
        client = Client(world, fields=CLUSTERED)
        await client.create()
        for first in range(0, 50_000, 10_000):
            await client.insert([row(key, key * 7919 % 50_000) for key in range(first, first + 10_000)])
            await client.flush()
        await client.compact(major=True)
        await world.settle()
        assert await client.segment_count() >= 40
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(SegmentRanges, "needed", noted)
            for first in range(0, 50_000, 5000):
                text = f"{first} <= value < {first + 500}"
                assert await client.count(text) == 500
                found = await client.search([0, 0], 500, filter=text)
                assert sorted(key * 7919 % 50_000 for key, _ in found) == list(range(first, first + 500))
        assert max(opened) <= 0.05

    run(scenario, Options(segment_bytes_max=16_000))
