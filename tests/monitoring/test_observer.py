"""What the request observer counts, and when it profiles."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from elanus.base.telemetry.events import QUIET
from elanus.base.telemetry.profile import Stage, stage
from elanus.model.caller import Caller
from elanus.model.requests import CollectionRequest, QueryRequest
from elanus.model.status import SlowQuery
from elanus.testing.harness.standalone import World, play
from elanus.wire.telemetry.collection_counts import IDLE_S, OTHER, CollectionCounts
from elanus.wire.telemetry.observer import (
    FIRST_PROFILED_READS,
    PROFILE_STAGES_MAX,
    PROFILED_PER_S_MAX,
    PROFILED_READS,
    EndedRequest,
    ObserverOptions,
    RequestObserver,
)


def test_labels_are_bounded_and_only_successes_take_one() -> None:
    counts = CollectionCounts(2)
    counts.find("Query", QueryRequest(collection="unknown"), succeeded=False)
    counts.find("Query", None, succeeded=False)
    for name in "abcd":
        counts.find("Query", QueryRequest(collection=name), succeeded=True)
    assert set(counts.tallies) == {("default", "a"), ("default", "b"), ("", OTHER)}


def test_idle_collection_gives_up_its_label() -> None:
    counts = CollectionCounts(2)
    busy, _ = (counts.find("Query", QueryRequest(collection=name), succeeded=True) for name in ("busy", "idle"))
    counts.evict_idle(0.0)
    busy.seconds.observe(0.1)
    counts.evict_idle(IDLE_S)
    counts.find("Query", QueryRequest(collection="new"), succeeded=True)
    assert set(counts.tallies) == {("default", "busy"), ("default", "new")}


def observed(world: World, retained: list[SlowQuery]) -> Callable[..., Awaitable[bool]]:
    """Return a function that runs a query as the dispatcher does, and returns whether it was profiled."""

    async def resolve(request: CollectionRequest) -> tuple[str, str, int]:
        return "default", request.collection, 7

    options = ObserverOptions(1.0, False, "none", retained.append)
    observer = RequestObserver(world.process.runtime, QUIET, CollectionCounts(5), resolve, options)

    async def handle(segment_count: int) -> None:
        with stage("shard"):
            for _ in range(segment_count):
                with stage("segment"):
                    pass

    async def query(collection: str, seconds: float, segment_count: int = 1) -> bool:
        request = QueryRequest(collection=collection, filter="a > 5")
        recording = observer.begin("Query", request, Caller()) if observer.is_alert else None
        await (handle(segment_count) if recording is None else recording.run(handle(segment_count)))
        if observer.count("Query", request, object(), 0, seconds) or recording:
            observer.report(EndedRequest("Query", Caller(), "", request, 0, seconds, recording))
        return recording is not None

    return query


def test_slow_read_turns_profiling_on_for_its_collection_for_a_while() -> None:
    async def scenario(world: World) -> None:
        retained: list[SlowQuery] = []
        query = observed(world, retained)
        assert [await query("a", 0.1), await query("a", 2.0), await query("b", 0.1)] == [False] * 3
        assert await query("a", 3.0), "it overlapped the first, so the same stall may have delayed both"
        assert sum([await query("a", 0.1) for _ in range(3 * FIRST_PROFILED_READS)]) == FIRST_PROFILED_READS
        await world.sleep(10)
        assert not await query("a", 2.5)
        assert await query("a", 4.0, PROFILE_STAGES_MAX)
        by_second = []
        for _ in range(PROFILED_READS // PROFILED_PER_S_MAX + 2):
            await world.sleep(1)
            by_second.append(sum([await query("a", 0.1) for _ in range(PROFILED_PER_S_MAX + 5)]))
        assert (max(by_second), sum(by_second)) == (PROFILED_PER_S_MAX, PROFILED_READS - 1)
        profiles = [msgspec.msgpack.decode(one.profile, type=Stage) for one in retained if one.profile]
        assert [[part.name for part in one.walk()] for one in profiles] == [
            ["query", "shard", "segment"],
            ["query", "shard"],
        ]
        assert [(one.seconds, one.shape["filter"]) for one in retained] == [
            (seconds, "a > ?") for seconds in (2, 3, 2.5, 4)
        ]

    play(scenario)
