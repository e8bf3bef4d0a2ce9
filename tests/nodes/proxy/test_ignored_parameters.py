"""A parameter that the index type does not use is accepted, as in Milvus, and logged once."""

from __future__ import annotations

import json
from dataclasses import replace

from elanus.app.server.roles import ProcessContext, Roles
from elanus.base.telemetry.events import Events, discard
from elanus.model.requests import IndexRequest
from elanus.nodes.proxy.collection_info import IGNORED_KEY_COUNT_MAX
from elanus.testing.client import Client, rows
from elanus.testing.harness.standalone import World, play


def test_unused_parameters_are_logged_once_and_up_to_a_limit() -> None:
    events = Events(lambda: 0, sink=discard)

    def roles(context: ProcessContext) -> Roles:
        return Roles(replace(context, events=events))

    def logged() -> list[tuple[str, str]]:
        return [(one.fields["call"], one.fields["parameter"]) for one in events.recent("parameter.ignored")]

    async def scenario(world: World) -> None:
        client, (row,) = Client(world), rows([1])
        field = client.fields[1].name
        await client.create(index_type="HNSW", load=False)
        await client.insert([row])
        await client.load()
        for ef in (10, 20):
            await client.search(row[field], params={"params": json.dumps({"ef": ef, "nprobe": 4, "radius": 9})})
        assert logged() == [("search", "nprobe")]
        await client.search(row[field], params={f"key{number}": "1" for number in range(100)})
        assert len(logged()) == IGNORED_KEY_COUNT_MAX

        other = Client(world, "other")
        await other.create(load=False, index_type="HNSW")
        await other.proxy.drop_index(IndexRequest(collection="other", index_name=field))
        await other.index(field, {"index_type": "HNSW", "metric_type": "L2", "M": "8", "nlist": "4"})
        assert logged()[IGNORED_KEY_COUNT_MAX:] == [("create_index", "nlist")]

    play(scenario, parts=roles)
