"""A write's fingerprint spares its terms the verification, and a merge takes its postings from its inputs."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final
from unittest import mock

import pytest
from msgspec.structs import replace

from elanus.index.inverted_index.text_builds import build_compressed_postings
from elanus.model.imports import ImportRequest
from elanus.model.segment import SegmentEntry
from elanus.model.types import DataType
from elanus.nodes.data.node import DataNode
from elanus.testing.client import python_values
from elanus.testing.harness.standalone import Options, World, play
from elanus.text import fields
from elanus.text.analyzer import Analyzer, make_analyzer
from tests.nodes.node_calls import run
from tests.nodes.reads.test_bm25 import ID, MANY, TEXT, VALUE, TextClient

pytestmark = pytest.mark.slow

MATCHED: Final = replace(TEXT, type_params={**TEXT.type_params, "enable_match": "true"}, nullable=True)


def rows_of(keys: Iterable[int]) -> list[dict[str, Any]]:
    """Return rows of which some share a text, and some have none."""
    texts = {key: None if key % 50 == 0 else f"Owl {key % 900} and owl w{key % 7} universities" for key in keys}
    return [{"id": key, "text": text, "value": 0} for key, text in texts.items()]


def list_entries(world: World) -> list[SegmentEntry]:
    return [entry for shard in world.process.leader.placement.shards.values() for entry in shard.manifest.segments]


def spy_on(owner: type, name: str) -> Any:
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


@pytest.mark.parametrize("row_count", [1, 200])
def test_terms_are_not_verified_if_their_writes_have_todays_fingerprint(row_count: int) -> None:
    async def scenario(world: World) -> None:
        client = TextClient(world)
        await client.create_texts()
        await client.insert([{"id": key, "text": "owl", "value": 0} for key in range(row_count)])
        await client.upsert([{"id": 0, "text": "lark", "value": 0}])
        await world.crash()
        with spy_on(DataNode, "verify_terms") as verify:
            await client.flush()
            await world.settle()
        assert [len(entry.analyzers) for entry in list_entries(world)] == [1]
        assert not verify.called

    run(scenario)


def test_imported_terms_are_not_verified() -> None:
    async def scenario(world: World) -> None:
        await TextClient(world).create_texts()
        await world.process.objects.put("import/a.json", b'{"rows": [{"id": 1, "text": "owl"}]}')
        with spy_on(DataNode, "verify_terms") as verify:
            await world.proxy.begin_import(ImportRequest(collection="c", groups=(("import/a.json",),)))
            await world.sleep(10)
        assert [len(entry.analyzers) for entry in list_entries(world)] == [1]
        assert not verify.called

    play(scenario)  # The invariants know only the rows in the WAL.


@pytest.mark.parametrize("keeps_terms", [False, True])
def test_old_terms_among_new_ones_are_found(monkeypatch: pytest.MonkeyPatch, keeps_terms: bool) -> None:
    async def scenario(world: World) -> None:
        client = TextClient(world)
        await client.create_texts()
        await client.insert([{"id": 1, "text": "universities", "value": 0}])
        monkeypatch.setattr(fields, "_analyzer", lambda *_: make_analyzer({"type": "english"}))
        await world.restart()
        if keeps_terms:  # The row moves into a new write, which has not analyzed it.
            with mock.patch("elanus.nodes.coordinator.jobs.backfills.start_verification"):
                await client.flush()
                await client.upsert([{"id": 1, "value": 1}], partial_update=True)
        await client.insert([{"id": 2, "text": "universities", "value": 0}])
        await client.flush()
        await world.settle()
        assert sorted(python_values((await client.ask("university")).keys)) == [1, 2]

    run(scenario, Options(compacts=False))


@pytest.mark.parametrize("data_type", [DataType.VARCHAR, DataType.TEXT])
def test_merge_analyzes_only_unindexed_texts_and_builds_the_same_file(data_type: DataType) -> None:
    async def scenario(world: World) -> None:
        client = TextClient(world)
        client.fields = (ID, replace(MATCHED, data_type=data_type), VALUE)
        await client.create_texts()
        for first in (0, 1):
            await client.insert(rows_of(range(first, 2 * MANY, 2)))
            await client.flush()
        await client.insert([{"id": -1, "text": "a new lark", "value": 0}])
        await client.delete("id in [7, 8]")
        await client.flush()
        await world.sleep(30)
        with spy_on(Analyzer, "tokens") as analyze:
            await client.compact()
            await world.settle()
        assert [call.args[1].to_pylist() for call in analyze.call_args_list] == [["a new lark"]]
        (entry,) = list_entries(world)
        (index,) = (index for index in entry.indexes if index.match_index_id)
        schema = world.process.streaming.shards()[0].schema
        field = schema.fields[1]
        texts = (await world.process.data._open_column(entry, schema, field))()
        fresh = build_compressed_postings(index.resolved_type, field, texts)
        assert bytes(await world.process.objects.get(index.file.key)) == b"".join(fresh)

    run(scenario, Options(compacts=False, retention_ms=1000))
