"""The order in which a query node's moves start."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from elanus.base.telemetry.events import QUIET
from elanus.nodes.coordinator.balance.segment_moves import Move, SegmentMover, Urgency
from elanus.testing.harness.standalone import Options, World
from tests.nodes.node_calls import run


def test_the_most_urgent_move_starts_first() -> None:
    async def scenario(world: World) -> None:
        started: list[Urgency] = []

        async def load(move: Move) -> None:
            started.append(move.urgency)

        def new_move(segment_id: int, urgency: Urgency) -> Move:
            entry: Any = SimpleNamespace(segment_id=segment_id, size_bytes=1, indexes=())
            order: Any = SimpleNamespace(manifest=SimpleNamespace(version=1))
            return Move(entry, order, None, 1, urgency)

        mover = SegmentMover(world.process.runtime, QUIET, load, lambda move, error: None)
        urgencies = Urgency.BALANCE, Urgency.MISSING_REPLICA, Urgency.REQUIRED
        mover.assign("shard", [new_move(*numbered) for numbered in enumerate(urgencies)])
        await world.settle(1.0)
        assert started == [Urgency.MISSING_REPLICA, Urgency.REQUIRED, Urgency.BALANCE]

    run(scenario, Options())
