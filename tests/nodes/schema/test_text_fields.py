"""TEXT fields checked against a dict over random histories, and the lifecycle of their separate value files."""

from __future__ import annotations

from typing import Any

import pyarrow as pa
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from elanus.meta.manifests import Manifests
from elanus.model.requests import CollectionRequest
from elanus.model.schema import FieldSchema
from elanus.model.segment import TextFile
from elanus.model.types import DataType
from elanus.objects import paths
from elanus.segment.formats import text_files as placed_texts
from elanus.segment.formats.files import open_texts
from elanus.testing.fakes.small_cache import CachingRoles
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import ID, VECTOR, Client, python_values, run

MATCHED = {"enable_analyzer": "true", "enable_match": "true"}
BODY = FieldSchema(0, "body", DataType.TEXT, nullable=True, type_params=MATCHED)
RETENTION_MS = 1000
KEYS = st.sets(st.integers(0, 20), min_size=1, max_size=6).map(sorted)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.sampled_from(("upsert", "delete")), KEYS),
        st.tuples(st.sampled_from(("flush", "compact", "restart", "crash", "reload", "sleep")), st.just([])),
    ),
    min_size=2,
    max_size=12,
)

AGAIN = ("upsert", [0])


def text_of(key: int, turn: int) -> str | None:
    """Return None for some keys, and up to 200 KB of text for the others."""
    if key % 5 == 0:
        return None
    return f"k{key} turn{turn} " + "long text " * (20_000 if key % 7 == 0 else key)


async def step(world: World, client: Client, texts: dict[int, str | None], what: str, keys: list[int]) -> None:
    match what:
        case "upsert":
            made = {key: text_of(key, len(texts)) for key in keys}
            await client.upsert([{"id": key, "vector": [float(key), 0.0], "body": text} for key, text in made.items()])
            texts |= made
        case "delete":
            await client.delete_ids(keys)
            for key in keys:
                texts.pop(key, None)
        case "flush":
            await client.flush()
        case "compact":
            await client.flush()
            await client.compact()
        case "reload":
            await client.release()
            await client.load()
        case "sleep":
            await world.sleep(2 * RETENTION_MS / 1000)
        case _:
            await (world.restart() if what == "restart" else world.crash(len(texts)))
            await client.load()


@pytest.mark.extended
@settings(max_examples=15, deadline=None, suppress_health_check=[HealthCheck.too_slow])
@example([("upsert", [18]), *[AGAIN] * 3, ("flush", []), *[AGAIN] * 2, ("flush", []), *[AGAIN] * 3], True, True)
@given(STEPS, st.booleans(), st.booleans())
def test_text_values_round_trip(steps: list[tuple[str, list[int]]], hands_on: bool, has_small_disk: bool) -> None:
    """Covers reused and rewritten text files, with and without eviction."""

    async def scenario(world: World) -> None:
        client, texts = Client(world, fields=(ID, VECTOR, BODY)), dict[int, str | None]()
        await client.create()
        for what, keys in steps:
            await step(world, client, texts, what, keys)
            found = {one["id"]: one["body"] for one in await client.rows("", ("id", "body"))}
            assert found == texts
            counted = await client.query("", ("count(body)",))
            assert python_values(counted.fields[0].column) == [sum(text is not None for text in texts.values())]
            assert await client.ids("text_match(body, 'k3 k4 k7')") == sorted({3, 4, 7} & texts.keys())
            assert await client.ids("phrase_match(body, 'k9 long')") == []
            for hit in await client.search_rows([7.0, 0.0], 3, output_fields=("body",)):
                assert hit["body"] == texts[hit["id"]]

    with pytest.MonkeyPatch.context() as patch:
        if hands_on:
            patch.setattr(placed_texts, "REUSED_FILE_BYTES_MIN", 0)
        parts: Any = CachingRoles if has_small_disk else None
        run(scenario, Options(retention_ms=RETENTION_MS), parts=parts)


async def text_files(world: World, client: Client) -> list[TextFile]:
    """Return the text files in the newest manifest."""
    process = world.process
    (vchannel,) = (await client.proxy.describe_collection(CollectionRequest(collection="c"))).virtual_channels
    head = await Manifests(process.runtime, process.meta, process.objects).read(vchannel)
    assert head is not None
    return [one for entry in head.manifest.segments for files in entry.texts.values() for one in files]


async def is_stored(world: World, word: str) -> bool:
    """Return whether any text file contains the word."""
    objects = world.process.objects
    keys = [key for key in await objects.list(paths.COLLECTIONS_PREFIX) if "/text-" in key]
    files = [open_texts(await objects.get(key), key) for key in keys]
    return any(word in text for file in files for text in file.take(pa.array(range(len(file)))).to_pylist())


def test_merges_reuse_text_files_until_a_value_must_be_purged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(placed_texts, "REUSED_FILE_BYTES_MIN", 2000)

    async def scenario(world: World) -> None:
        client = Client(world, fields=(ID, VECTOR, BODY))
        await client.create()

        async def fill(first: int, size: int) -> None:
            numbers = " ".join(str(7919 * number * first % 1_000_003) for number in range(size))  # compresses poorly
            keys = (first, first + 10)
            await client.insert([{"id": key, "vector": [0.0, 0.0], "body": f"word{key} {numbers}"} for key in keys])
            await client.flush()

        for key in (1, 2):
            await fill(key, 1000)
        first, second = await text_files(world, client)
        assert first.text_count == second.text_count == 2
        for key in (3, 4):
            await fill(key, 2)
        await client.compact()
        await world.settle()
        merged = await text_files(world, client)
        assert {first, second} < set(merged) and [one.text_count for one in merged] == [2, 2, 4]
        await client.delete_ids([11])
        await client.flush()
        await world.sleep(2 * RETENTION_MS / 1000)
        await client.compact()
        await fill(5, 2)  # files outlive their last manifest by one version
        await world.settle()
        left = await text_files(world, client)
        assert left[0] == second and [one.text_count for one in left] == [2, 5, 2]
        assert [await is_stored(world, word) for word in ("word1 ", "word11 ", "word13 ")] == [True, False, True]
        found = {one["id"]: one["body"].split()[0] for one in await client.rows()}
        assert found == {key: f"word{key}" for key in (1, 2, 3, 4, 5, 12, 13, 14, 15)}

    run(scenario, Options(retention_ms=RETENTION_MS))
