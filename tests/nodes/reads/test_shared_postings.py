"""BM25 and text matching share one file per segment, through every change of the indexes and of the format."""

from __future__ import annotations

from unittest.mock import patch

import pyarrow.compute as pc
import pytest
from msgspec.structs import replace

from elanus.index.inverted_index import text_builds
from elanus.index.scalars.text_index import invert_texts
from elanus.model.columns import Column
from elanus.model.requests import IndexRequest
from elanus.model.schema import FieldSchema
from elanus.testing.harness.standalone import Options, World
from elanus.text.positions import Occurrences
from elanus.text.token_cache import AnalyzedTextCache
from tests.nodes.node_calls import run
from tests.nodes.reads.test_bm25 import ID, TEXT, VALUE, TextClient, check_reply, step
from tests.nodes.test_documents import read_manifest
from tests.support import old_formats

pytestmark = pytest.mark.slow

SHARED = [("SPARSE_INVERTED_INDEX", 4)]


async def fill(world: World) -> tuple[TextClient, dict[int, str]]:
    client, texts = TextClient(world), dict[int, str]()
    client.fields = (ID, replace(TEXT, type_params={**TEXT.type_params, "enable_match": "true"}), VALUE)
    await client.create_texts()
    await step(world, client, texts, "fill", [], 1)
    await client.flush()
    await step(world, client, texts, "delete", list(texts)[:20], 1)
    return client, texts


async def list_files(world: World) -> list[tuple[str, int]]:
    await world.settle()
    (entry,) = (await read_manifest(world)).segments
    return sorted((index.resolved_type, index.version) for index in entry.indexes)


async def check_reads(client: TextClient, texts: dict[int, str]) -> None:
    check_reply(await client.ask("a k", "q"), texts, ["a k", "q"], 5)
    with patch.object(AnalyzedTextCache, "passing", side_effect=AssertionError("the texts were analyzed")):
        assert await client.ids("phrase_match(text, 'c d')") == [key for key, text in texts.items() if "c d" in text]


def test_a_segment_of_an_older_format_gains_the_shared_file_at_compaction() -> None:
    async def scenario(world: World) -> None:
        with old_formats.segments_of_format_1():
            client, texts = await fill(world)
        assert await list_files(world) == [("SPARSE_INVERTED_INDEX", 2), ("WORDS", 1)]
        await check_reads(client, texts)
        await client.compact()
        assert await list_files(world) == SHARED
        await check_reads(client, texts)

    run(scenario, Options(codec=True))


def test_matching_has_its_own_file_only_while_there_is_no_bm25_index() -> None:
    async def scenario(world: World) -> None:
        client, texts = await fill(world)
        assert await list_files(world) == SHARED
        await client.release()
        await world.proxy.drop_index(IndexRequest(collection="c", field="terms"))
        assert await list_files(world) == [("WORDS", 4)]
        await client.index("terms", {"index_type": "AUTOINDEX", "metric_type": "BM25"})
        assert await list_files(world) == SHARED
        await client.load()
        await check_reads(client, texts)

    run(scenario)


def test_a_data_node_with_other_terms_than_the_writer_shares_no_file() -> None:
    def invert_otherwise(field: FieldSchema, texts: Column) -> Occurrences:
        return invert_texts(field, Column(pc.replace_substring(texts.values, "q", "r")))

    async def scenario(world: World) -> None:
        client, texts = await fill(world)
        assert await list_files(world) == [*SHARED, ("WORDS", 4)]
        await check_reads(client, texts)

    with patch.object(text_builds, "invert_texts", invert_otherwise):
        run(scenario)
