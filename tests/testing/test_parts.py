"""`Parts` builds each component of a test server, with backward-compatible arguments."""

from __future__ import annotations

from typing import Any

import pytest

from elanus.base.runtime.interfaces import Runtime
from elanus.nodes.coordinator.leader import Leader
from elanus.nodes.data.node import DataNode
from elanus.nodes.query.node import QueryNode
from elanus.nodes.streaming.node import StreamingNode
from elanus.objects.store import ObjectStore
from elanus.search.execute import SegmentExecutor
from elanus.testing.client import Client, row
from elanus.testing.harness.standalone import Options, Parts, World, play
from elanus.testing.sim.plan import plan_standalone
from elanus.testing.sim.run import make_standalone
from elanus.testing.sim.run import play as play_plan
from elanus.wal.log import Log
from tests.support.role_parts import new_data_node


class Counted(Parts):
    """Records the components it builds."""

    def __init__(self) -> None:
        self.made: list[str] = []

    async def objects(self, runtime: Runtime, directory: str, on_failure: Any) -> ObjectStore:
        self.made.append("objects")
        return await super().objects(runtime, directory, on_failure)

    def log(self, runtime: Runtime, directory: str, options: Options) -> Log:
        self.made.append("log")
        return super().log(runtime, directory, options)

    def streaming(self, *arguments: Any) -> StreamingNode:
        self.made.append("streaming")
        return StreamingNode(*arguments)

    def query(self, runtime: Runtime, objects: ObjectStore, execution: SegmentExecutor) -> QueryNode:
        self.made.append("query")
        return QueryNode(runtime, objects, execution)

    def data(self, runtime: Runtime, objects: ObjectStore) -> DataNode:
        self.made.append("data")
        return new_data_node(runtime, objects)

    def leader(self, leader: Leader) -> Leader:
        self.made.append("leader")
        return leader


ONE_LIFE = ["objects", "log", "data", "query", "streaming", "leader"]


def test_parts_build_every_incarnation_of_a_world() -> None:
    async def scenario(world: World) -> None:
        client = Client(world)
        await client.create()
        await client.upsert([row(1, 10)])
        await world.restart()
        assert await client.values() == {1: 10}

    parts = Counted()
    assert play(scenario, parts=parts).parts is parts
    assert parts.made == ONE_LIFE * 2


@pytest.mark.extended
def test_parts_build_a_simulated_server() -> None:
    parts = Counted()
    assert play_plan(plan_standalone(5), make_standalone(parts)).digest == play_plan(plan_standalone(5)).digest
    assert parts.made[:6] == ONE_LIFE
