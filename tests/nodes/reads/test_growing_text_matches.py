"""Text matches analyze growing rows on threads alone, and need none once the rows are cached."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from elanus.nodes.streaming.shard_reader import count_reads
from elanus.search.plan import drivers
from elanus.testing.harness.standalone import World
from elanus.text.positions import Occurrences
from elanus.text.token_cache import AnalyzedTextCache
from tests.nodes.node_calls import run
from tests.nodes.reads.test_bm25 import ID, TEXT, VALUE, TextClient

MATCH = "text_match(text, 'b')"


async def create(world: World) -> TextClient:
    client = TextClient(world)
    client.fields = (ID, replace(TEXT, type_params={**TEXT.type_params, "enable_match": "true"}), VALUE)
    await client.create_texts()
    return client


async def insert(client: TextClient, keys: range) -> None:
    await client.insert([{"id": key, "text": "ab"[key % 2], "value": key // 10} for key in keys])


@pytest.mark.parametrize(
    ("condition", "options"),
    [
        (MATCH, {}),
        (MATCH, {"limit": 2}),
        (f"not {MATCH} or value < 0", {}),
        ("phrase_match(text, 'b')", {}),
        (f"id in [1, 2, 3] and {MATCH}", {}),
        ("id == 1 and phrase_match(text, 'b')", {}),
        (f"value == 1 and {MATCH}", {}),
    ],
)
def test_no_text_is_analyzed_on_the_event_loop(condition: str, options: dict[str, Any]) -> None:
    call_all, invert = drivers._call_all, Occurrences.of
    is_on_thread = False
    analyses: list[bool] = []

    def call_on_thread(calls: Any) -> Any:
        nonlocal is_on_thread
        is_on_thread = True
        try:
            return call_all(calls)
        finally:
            is_on_thread = False

    def record(tokens: Any) -> Occurrences:
        analyses.append(is_on_thread)
        return invert(tokens)

    async def scenario(world: World) -> None:
        client = await create(world)
        with patch.object(drivers, "_call_all", call_on_thread), patch.object(Occurrences, "of", record):
            for start in range(0, 400, 100):
                await insert(client, range(start, start + 100))
                assert await client.ids(condition, **options)

    run(scenario)
    assert analyses and all(analyses)


def test_a_match_of_analyzed_rows_needs_no_thread() -> None:
    async def scenario(world: World) -> None:
        client = await create(world)
        await insert(client, range(5000))
        await client.ids("text_match(text, 'a')")
        _, awaited_count = count_reads()
        assert await client.ids("text_match(text, 'c')") == []
        assert count_reads()[1] == awaited_count

    run(scenario)


def test_a_phrase_match_of_one_row_does_not_search_the_cache_of_all() -> None:
    async def scenario(world: World) -> None:
        client = await create(world)
        await insert(client, range(200))
        await client.ids(MATCH)
        with patch.object(AnalyzedTextCache, "passing", side_effect=AssertionError("all rows were matched")):
            assert await client.ids("id == 1 and phrase_match(text, 'b')") == [1]

    run(scenario)
