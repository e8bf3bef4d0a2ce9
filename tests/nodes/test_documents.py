"""A whole server with documents: row-addressed columns, default indexes, and merges during steady ingestion."""

from __future__ import annotations

import random
from unittest.mock import patch

import msgspec
import numpy as np
import pytest

from elanus.expr.execution import json_shredding
from elanus.index.scalars import default_indexes
from elanus.meta.records import encode
from elanus.model.requests import AlterPropertiesRequest, CollectionRequest
from elanus.model.schema import FieldSchema
from elanus.model.segment import IndexFile, Manifest
from elanus.model.snapshots import CreateSnapshotRequest, RestoreSnapshotRequest
from elanus.model.types import DataType
from elanus.nodes.data.node import DataNode
from elanus.nodes.protocols.contracts import BuildTask
from elanus.testing.harness.standalone import Options, World, play
from tests.backup.backup_worlds import finished
from tests.expr.mixed_documents import draw_case, draw_documents
from tests.nodes.node_calls import FIELDS, Client, row, rows, run
from tests.support import old_formats

pytestmark = pytest.mark.slow

ROWS = 1100
TEXT = FieldSchema(0, "text", DataType.VARCHAR, nullable=True, type_params={"max_length": "2000"})
META = FieldSchema(0, "meta", DataType.JSON, nullable=True)
DOCUMENTS = draw_documents(random.Random(1), ROWS)
TEXTS = [f"é{key}." * (key % 200) if key % 7 else None for key in range(ROWS)]


async def fill(world: World) -> Client:
    client = Client(world, fields=(*FIELDS, TEXT, META))
    await client.create()
    await client.insert([row(key, text=TEXTS[key], meta=DOCUMENTS[key]) for key in range(ROWS)])
    await client.flush()
    await world.settle()
    return client


async def read_manifest(world: World) -> Manifest:
    description = await world.proxy.describe_collection(CollectionRequest(collection="c"))
    head = await world.process.leader.context.manifests.read(description.virtual_channels[0])
    assert head is not None
    return head.manifest


async def check_reads(client: Client, seed: int) -> None:
    rng = random.Random(seed)
    for case in (draw_case(rng) for _ in range(6)):
        expected = [(key, TEXTS[key]) for key, passes in enumerate(case.expected(DOCUMENTS)) if passes]
        assert [(hit["id"], hit["text"]) for hit in await client.rows(case.text, ("id", "text"))] == expected
    assert await client.ids('text like "%.é12.%"') == [12]


def test_a_compaction_turns_format_1_into_format_4() -> None:
    async def scenario(world: World) -> None:
        with old_formats.segments_of_format_1():
            client = await fill(world)
        for expected in (1, 4, 4):
            manifest = await read_manifest(world)
            assert msgspec.msgpack.decode(encode(manifest))[0] == manifest.segment_format == expected
            await check_reads(client, manifest.version)
            await client.compact()

    run(scenario, Options(codec=True))


def test_a_restore_that_applies_deletes_keeps_the_row_addressed_columns() -> None:
    async def scenario(world: World) -> None:
        client = await fill(world)
        await client.delete("id < 5")
        await world.proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="saved"))
        request = RestoreSnapshotRequest(collection="c", name="saved", new_name="copy")
        copy = await finished(world, await world.proxy.restore_snapshot(request), "copy")
        await copy.load()
        assert await copy.rows() == await client.rows() and await copy.count() == ROWS - 5

    play(scenario)


def test_default_indexes_spare_the_parsing_until_they_are_turned_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(default_indexes, "ROWS_MIN", ROWS)

    async def scenario(world: World) -> None:
        client = await fill(world)
        for is_enabled in (True, False):
            await world.restart()
            (entry,) = (await read_manifest(world)).segments
            assert entry.format_version == 4 and len(entry.indexes) == 2 * is_enabled  # `name` and `meta`
            with patch.object(json_shredding, "decoded_values", wraps=json_shredding.decoded_values) as decode:
                assert await client.count('meta["a"] == "1"')
            assert decode.called != is_enabled
            await check_reads(client, 1)
            properties = {"default_indexes.enabled": "false"}
            await world.proxy.alter_collection(AlterPropertiesRequest(collection="c", properties=properties))
            await world.settle()

    run(scenario)


def test_a_shard_that_receives_rows_is_indexed_but_not_idle() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(index_type="IVF_FLAT")
        for start in (0, ROWS):
            await client.insert(rows(range(start, start + ROWS)))
            await client.flush()
        for key in range(-10, 0):
            await client.insert(rows([key]))
            await world.sleep(2)
        assert [len(entry.indexes) for entry in (await read_manifest(world)).segments] == [1, 1]
        await world.sleep(10)
        assert len((await read_manifest(world)).segments) == 1

    run(scenario)


@pytest.mark.extended
def test_steady_ingestion_indexes_a_row_at_most_twice() -> None:
    """A full segment holds about eight flushes, as with the default settings."""
    flush_count, indexed_rows, build = 20, list[int](), DataNode.build
    vectors = np.random.default_rng(1).random((flush_count * ROWS, len(row(0)["vector"]))).tolist()

    async def count_build(node: DataNode, task: BuildTask) -> IndexFile:
        indexed_rows.append(task.entry.row_count)
        return await build(node, task)

    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create(index_type="IVF_FLAT")
        await world.proxy.alter_collection(
            AlterPropertiesRequest(collection="c", properties={"default_indexes.enabled": "false"})
        )
        for start in range(0, len(vectors), ROWS // 4):
            if start and start % ROWS == 0:
                await client.flush()
            await client.insert([row(key, vector=vectors[key]) for key in range(start, start + ROWS // 4)])
            await world.sleep(2)
            assert len((await read_manifest(world)).segments) <= 10
        await client.flush()
        await world.sleep(30)
        assert [len(entry.indexes) for entry in (await read_manifest(world)).segments] == [1, 1, 1]

    with patch.object(DataNode, "build", count_build):
        run(scenario, Options(growing_bytes_max=130_000, segment_bytes_max=130_000))
    assert len(vectors) < sum(indexed_rows) <= 2 * len(vectors)
