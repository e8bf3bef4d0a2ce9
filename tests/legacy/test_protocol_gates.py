"""Released calls that asked for protocol versions."""

from __future__ import annotations

import pytest

from elanus.model.requests import CollectionRequest, InsertRequest
from elanus.nodes.cluster.protocol_version import ClusterProtocol
from elanus.nodes.coordinator.api.row_policies import with_protection
from elanus.nodes.proxy.ddl.collections import CollectionDdl
from elanus.nodes.proxy.write_ids import WriteIdSource
from elanus.nodes.proxy.writes.supplied_values import relax_rules
from elanus.testing.client import Client
from elanus.testing.harness.standalone import World, play


@pytest.mark.slow
def test_released_arguments_are_accepted() -> None:
    async def scenario(world: World) -> None:
        await Client(world, "notes").create()
        process, request = world.process, CollectionRequest(collection="notes")
        cache = process.proxy._cache
        entry = await cache.get(request)
        ddl = CollectionDdl(None, cache, None, None, None, ClusterProtocol())
        assert (await ddl.describe_collection(request)).name == "notes"
        assert with_protection(process.leader, entry.schema, {"rls.enabled": "true"}).is_protected
        assert relax_rules(None, entry, InsertRequest(keeps_keys=True)).allows_provided_ids
        source = WriteIdSource(process.proxy.runtime, ClusterProtocol())
        with source.issue("channel") as first, source.issue("channel") as second:
            assert source.is_enabled and first != second
        assert await process.streaming.read_prepared(b"read") == b""

    play(scenario)
