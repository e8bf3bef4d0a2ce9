"""The protocol version, format version and warning that go with a function's prompts, in virtual time."""

from __future__ import annotations

import msgspec
import pytest

from elanus.functions.contract import Services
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
from elanus.nodes.cluster.protocol_version import APPLIES_PROMPTS, ClusterProtocol
from elanus.nodes.proxy.ddl.collections import CollectionDdl
from elanus.nodes.proxy.ddl.file_resources import FileResources
from elanus.testing.harness.standalone import World
from tests.nodes.node_calls import ID, VECTOR, run
from tests.nodes.reads.test_bm25 import TEXT

pytestmark = pytest.mark.slow

NEEDS_VERSION = f"apply_prompts needs protocol version {APPLIES_PROMPTS}"


def embedding(**params: str) -> FunctionSchema:
    params = {"provider": "openai", "search_prompt": "Q: ", **params}
    return FunctionSchema(0, "embed", FunctionType.TEXT_EMBEDDING, "", (TEXT.name,), (VECTOR.name,), params)


def creation(**params: str) -> CreateCollectionRequest:
    schema = CollectionSchema(name="c", fields=(ID, TEXT, VECTOR), functions=(embedding(**params),))
    return CreateCollectionRequest(schema=schema, properties={"disable_func_runtime_check": "true"})


def test_proxy_and_coordinator_refuse_the_parameter_until_the_protocol_allows_it() -> None:
    async def scenario(world: World) -> None:
        runtime, protocol = world.process.runtime, world.process.leader.context.protocol
        services, behind = Services(runtime), ClusterProtocol(active=APPLIES_PROMPTS - 1)
        files = FileResources(runtime, services.events)
        ddl = CollectionDdl(world.process.coordinator, None, services, None, files, behind)
        assert not await ddl.applies_prompts()
        with pytest.raises(RequestError, match=NEEDS_VERSION):
            await ddl.create_collection(creation(apply_prompts="true"))
        with pytest.raises(RequestError, match="only supports"):
            await world.proxy.create_collection(creation(apply_prompts="yes"))

        protocol.active = behind.active
        with pytest.raises(RequestError, match=NEEDS_VERSION):
            await world.proxy.create_collection(creation(apply_prompts="true"))
        await world.proxy.create_collection(creation())
        alteration = ChangeFunctionRequest(collection="c", name="embed", function=embedding(apply_prompts="1"))
        with pytest.raises(RequestError, match=NEEDS_VERSION):
            await world.proxy.change_function(alteration)
        protocol.active = APPLIES_PROMPTS
        await world.proxy.change_function(alteration)

    run(scenario)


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
