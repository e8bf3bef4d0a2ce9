"""Re-embedding a collection: the backfill reports its progress, skips only refused texts, and pays for each once."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgspec
import numpy as np
import pytest

from elanus.app.server.roles import ProcessContext, Roles
from elanus.functions.providers.http import HttpResult, Post, ProviderHttpClient
from elanus.functions.providers.models import PROBE_TEXT
from elanus.model.requests import AddFieldRequest, ChangeFunctionRequest, IndexReply, IndexRequest
from elanus.model.schema import FieldSchema, FunctionSchema
from elanus.model.types import DataType, FunctionType, IndexStatus
from elanus.nodes.coordinator.jobs import backfills
from elanus.objects import paths
from elanus.testing.client import Client
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import run

pytestmark = pytest.mark.slow

ORIGIN = "http://127.0.0.1:1"
STAGE_ROWS = 40
ID = FieldSchema(0, "id", DataType.INT64, is_primary=True)
TEXT = FieldSchema(0, "text", DataType.VARCHAR, type_params={"max_length": "99"})
VALUE = FieldSchema(0, "value", DataType.INT64)
OLD = FieldSchema(0, "old", DataType.FLOAT_VECTOR, type_params={"dim": "2"})
NEW = msgspec.structs.replace(OLD, name="new", nullable=True)


def embedding(**params: str) -> FunctionSchema:
    return FunctionSchema(
        0,
        "embed",
        int(FunctionType.TEXT_EMBEDDING),
        input_field_names=("text",),
        output_field_names=("new",),
        params={"provider": "tei", "endpoint": ORIGIN, **params},
    )


class Provider:
    """Replaces the HTTP client. It embeds "note N" as (N, 1), refuses "bad", and answers all with `status` if set."""

    def __init__(self) -> None:
        self.status = 200
        self.embedded: Counter[str] = Counter()
        self.refusals = 0

    async def post(self, client: Any, post: Post, read: Callable[[bytes], Any]) -> HttpResult[Any]:
        texts = post.body["inputs"]  # type: ignore[index]
        await client._clock.sleep(0.3)
        if self.status != 200 or "bad" in texts:
            self.refusals += 1
            return HttpResult(422 if self.status == 200 else self.status, text="no")
        self.embedded.update(text for text in texts if text != PROBE_TEXT)
        return HttpResult(200, read(json.dumps([[int(text[5:] or 0), 1] for text in texts]).encode()))


@pytest.fixture
def provider(monkeypatch: pytest.MonkeyPatch) -> Provider:
    made = Provider()
    monkeypatch.setattr(ProviderHttpClient, "post", lambda client, post, _, read: made.post(client, post, read))
    monkeypatch.setattr(backfills, "STAGE_ROWS", STAGE_ROWS)
    return made


class Parts:
    """Creates roles that may call the provider, and keeps the latest."""

    def __call__(self, context: ProcessContext) -> Roles:
        models = msgspec.structs.replace(context.settings.models, addresses=ORIGIN)
        settings = msgspec.structs.replace(context.settings, models=models)
        self.roles = Roles(replace(context, settings=settings))
        return self.roles


class Notes(Client):
    """A collection of texts that gets a second vector field."""

    def __init__(self, world: World) -> None:
        super().__init__(world, fields=(ID, TEXT, VALUE, OLD))

    async def write(self, texts: dict[int, str]) -> None:
        await self.upsert([{"id": key, "text": text, "value": 0, "old": [key, 0]} for key, text in texts.items()])

    async def add_embedding(self) -> None:
        await self.proxy.add_field(AddFieldRequest(collection="c", field=NEW))
        await self.proxy.change_function(ChangeFunctionRequest(collection="c", function=embedding()))
        await self.index("new", {"index_type": "FLAT", "metric_type": "L2"})

    async def state(self) -> IndexReply:
        (index,) = await self.proxy.describe_index(IndexRequest(collection="c", index_name="new"))
        return index

    async def found(self, field: str = "new") -> dict[int, list[float]]:
        hits = await self.search_rows([0, 0], 2000, params={"anns_field": field}, output_fields=(field,))
        return {hit["id"]: hit[field] for hit in hits}

    async def finish(self) -> None:
        while (await self.state()).pending_rows:
            await self.world.sleep(0.01)

    async def warnings(self) -> dict[str, str]:
        return {one.kind: one.message for one in (await self.proxy.status_report()).warnings}


def notes(keys: range) -> dict[int, str]:
    return {key: f"note {key}" for key in keys}


def vectors(texts: dict[int, str]) -> dict[int, list[float]]:
    return {key: [int(text[5:]), 1] for key, text in texts.items() if text.startswith("note")}


async def filled(world: World, texts: dict[int, str], **more: Any) -> Notes:
    client = Notes(world)
    await client.create(**more)
    await client.write(texts)
    await client.flush()
    return client


@pytest.mark.extended
@pytest.mark.parametrize("seed", [0, 1])
def test_no_pending_rows_means_that_every_row_is_found(provider: Provider, seed: int) -> None:
    async def scenario(world: World) -> None:
        rng, texts = np.random.default_rng(seed), notes(range(120))
        client = await filled(world, texts, shard_count=1 + seed)
        await client.write(notes(range(200, 230)))
        texts |= notes(range(200, 230))
        await client.add_embedding()
        progress = []
        while (index := await client.state()).pending_rows:
            assert index.state is IndexStatus.IN_PROGRESS
            progress += [one.progress for one in (await world.proxy.status_report()).jobs if one.kind == "backfill"]
            key = int(rng.choice(list(texts)))
            match rng.integers(3):
                case 0:
                    texts[key] = f"note {1000 + len(progress)}"
                    await client.write({key: texts[key]})
                case 1:
                    await client.upsert([{"id": key, "value": 1}], partial_update=True)
                case _:
                    await client.delete_ids([key])
                    del texts[key]
            assert (await client.found("old")).keys() == texts.keys()
            await world.sleep(0.1)
        assert await client.found() == vectors(texts)
        assert len(set(progress)) > 2
        await world.settle(60)
        assert await client.warnings() == {}
        assert not [key for key in await world.process.objects.list(paths.COLLECTIONS_PREFIX) if "/staged/" in key]

    run(scenario, Options(codec=seed == 1, compacts=seed != 1), parts=Parts())


def test_growing_rows_are_backfilled_after_a_crash(provider: Provider) -> None:
    async def scenario(world: World) -> None:
        client = Notes(world)
        await client.create()
        await client.write(notes(range(10)))
        await client.add_embedding()
        await world.crash()
        await client.load()
        await client.finish()
        assert await client.found() == vectors(notes(range(10)))

    run(scenario, parts=Parts())


@pytest.mark.parametrize("accepted", [100, 0])
def test_rows_that_cannot_be_embedded_are_skipped_once(provider: Provider, accepted: int) -> None:
    async def scenario(world: World) -> None:
        texts = notes(range(accepted)) | {7: "", 50: "bad", 51: "bad"}
        client = await filled(world, texts)
        await client.add_embedding()
        await client.finish()
        assert (await client.state()).state is IndexStatus.FINISHED
        assert await client.found() == vectors(texts)
        assert (await client.warnings())["backfill_skipped"].endswith("in new: 3 (keys 7, 50, 51)")
        assert await client.rows("id == 7", ("new",)) == [{"id": 7, "new": None}]
        refusals = provider.refusals
        await world.restart()
        await client.write({7: "note 7"})
        assert 7 in await client.found()
        await client.flush()
        await client.compact()
        await world.settle()
        assert provider.refusals == refusals and set(provider.embedded.values()) == {1}
        assert (await client.warnings())["backfill_skipped"].endswith("in new: 2 (keys 50, 51)")

    run(scenario, parts=Parts())


@pytest.mark.parametrize("status", [401, 400, 503])
def test_a_failing_provider_skips_no_row(provider: Provider, status: int) -> None:
    async def scenario(world: World) -> None:
        client = await filled(world, notes(range(100)))
        await client.add_embedding()
        provider.status = status
        await world.sleep(100)
        index, is_lasting = await client.state(), status != 503
        assert index.state is (IndexStatus.FAILED if is_lasting else IndexStatus.IN_PROGRESS)
        assert (str(status) in index.fail_reason) == ("backfill_failed" in await client.warnings()) == is_lasting
        (job,) = (await world.proxy.status_report()).jobs
        assert (job.kind, index.pending_rows) == ("backfill", 100) and str(status) in job.detail
        provider.status = 200
        await world.sleep(backfills.FAILED_RETRY_S + 10)
        assert await client.found() == vectors(notes(range(100)))
        assert (await client.state()).state is IndexStatus.FINISHED and await client.warnings() == {}

    run(scenario, parts=Parts())


def test_a_crash_loses_at_most_one_task(provider: Provider) -> None:
    async def scenario(world: World) -> None:
        client = await filled(world, notes(range(300)), shard_count=2)
        await client.add_embedding()
        while provider.embedded.total() < 140:
            await world.sleep(0.01)
        await world.crash()
        await client.load()
        await client.finish()
        assert await client.found() == vectors(notes(range(300)))
        assert provider.embedded.total() <= 300 + STAGE_ROWS

    run(scenario, parts=Parts())


def test_a_manual_compaction_takes_over_staged_outputs(provider: Provider) -> None:
    async def scenario(world: World) -> None:
        client = await filled(world, notes(range(0, 200, 2)))
        await client.write(notes(range(1, 200, 2)))
        await client.flush()
        await client.add_embedding()
        while (await client.state()).pending_rows > 150:
            await world.sleep(0.01)
        await client.compact()
        await client.finish()
        assert await client.found() == vectors(notes(range(200)))
        assert provider.embedded.total() <= 200 + STAGE_ROWS

    run(scenario, Options(compacts=False), parts=Parts())


def test_an_unattended_process_calls_no_provider(provider: Provider) -> None:
    parts = Parts()

    async def scenario(world: World) -> None:
        client = await filled(world, notes(range(100)))
        await client.add_embedding()
        parts.roles.set_unattended(True)
        await world.sleep(1)
        count = provider.embedded.total()
        await world.sleep(100)
        assert provider.embedded.total() == count < 100
        parts.roles.set_unattended(False)
        await client.finish()
        assert provider.embedded.total() == 100

    run(scenario, parts=parts)


def test_dropping_the_function_removes_its_staged_outputs(provider: Provider) -> None:
    async def scenario(world: World) -> None:
        client = await filled(world, notes(range(200)))
        await client.add_embedding()
        while (await client.state()).pending_rows == 200:
            await world.sleep(0.01)
        await world.proxy.change_function(ChangeFunctionRequest(collection="c", name="embed"))
        await world.settle()
        await client.write(notes(range(1)))
        await client.flush()  # The file of the task that was running is collected with the next change.
        await world.settle(60)
        assert not [key for key in await world.process.objects.list(paths.COLLECTIONS_PREFIX) if "/staged/" in key]
        assert provider.embedded.total() < 200 and not (await world.proxy.status_report()).jobs

    run(scenario, parts=Parts())
