"""The format version and warning that go with a function's prompts, in virtual time."""

from __future__ import annotations

import msgspec
import pytest

from elanus.meta.backup_manifest import (
    BackupManifest,
    CollectionBackupManifest,
    decode_backup_manifest,
    encode_backup_manifest,
)
from elanus.meta.records import FORMAT_VERSION, PROMPTS_VERSION, Collection, decode, encode
from elanus.model.errors import RequestError
from elanus.model.requests import ChangeFunctionRequest, CreateCollectionRequest
from elanus.model.schema import CollectionSchema, FunctionSchema
from elanus.model.types import FunctionType
from elanus.nodes.cluster.protocol_version import OLDEST_VERSION
from elanus.objects.memory import MemoryObjectStore
from elanus.testing.harness.standalone import World
from tests.backup.backup_worlds import restore_into_world, take
from tests.nodes.node_calls import ID, VECTOR, run
from tests.nodes.reads.test_bm25 import TEXT

pytestmark = pytest.mark.slow


def embedding(**params: str) -> FunctionSchema:
    params = {"provider": "openai", "search_prompt": "Q: ", **params}
    return FunctionSchema(0, "embed", FunctionType.TEXT_EMBEDDING, "", (TEXT.name,), (VECTOR.name,), params)


def creation(**params: str) -> CreateCollectionRequest:
    schema = CollectionSchema(name="c", fields=(ID, TEXT, VECTOR), functions=(embedding(**params),))
    return CreateCollectionRequest(schema=schema, properties={"disable_func_runtime_check": "true"})


def test_the_parameter_is_checked_and_can_be_added() -> None:
    async def scenario(world: World) -> None:
        with pytest.raises(RequestError, match="only supports"):
            await world.proxy.create_collection(creation(apply_prompts="yes"))

        await world.proxy.create_collection(creation())
        alteration = ChangeFunctionRequest(collection="c", name="embed", function=embedding(apply_prompts="1"))
        await world.proxy.change_function(alteration)

    run(scenario)


def test_a_collection_with_the_parameter_is_restored() -> None:
    location = MemoryObjectStore()

    async def back_up(world: World) -> None:
        await world.proxy.create_collection(creation(apply_prompts="true"))
        await take(world, location)

    async def restore(world: World) -> None:
        await restore_into_world(world, location)

    run(back_up)
    run(restore)


@pytest.mark.parametrize(
    ("params", "version", "is_ignored"),
    [
        ({}, FORMAT_VERSION, True),
        ({"apply_prompts": "false"}, FORMAT_VERSION, True),
        ({"search_prompt": ""}, FORMAT_VERSION, False),
        ({"APPLY_PROMPTS": "True"}, PROMPTS_VERSION, False),
        ({"provider": "TEI"}, FORMAT_VERSION, False),
        ({"provider": "tei", "apply_prompts": "true"}, FORMAT_VERSION, False),
    ],
)
def test_format_version_and_warning(params: dict[str, str], version: int, is_ignored: bool) -> None:
    async def scenario(world: World) -> None:
        world.process.leader.context.protocol.active = OLDEST_VERSION  # The newest adds a higher format version.
        await world.proxy.create_collection(creation(**params))
        (record,) = (stored.record for stored in world.process.leader.catalog.collections.values())
        assert record.schema.functions[0].params == embedding(**params).params
        entry = CollectionBackupManifest(database="default", collection=record, manifests=())
        backup = BackupManifest(timestamp=1, collections=(entry,))
        stored_record, stored_backup = encode(record), encode_backup_manifest(backup)
        assert [msgspec.msgpack.decode(data)[0] for data in (stored_record, stored_backup)] == [version, version]
        assert decode(Collection, stored_record, "") == record
        assert decode_backup_manifest(stored_backup, "") == backup
        found = [one.message for one in (await world.proxy.status_report()).warnings if one.kind == "prompts_ignored"]
        assert found == ["collection default.c: the function embed ignores its search_prompt"] * is_ignored

    run(scenario)
