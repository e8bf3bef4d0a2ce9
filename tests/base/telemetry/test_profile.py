"""Profiles: nesting, tasks and threads, trees from other clocks, the shares of the time, and printing."""

from __future__ import annotations

import asyncio
import itertools
import random
import threading
from collections.abc import Callable

import pytest

from elanus.base.telemetry import profile
from elanus.base.telemetry.profile import (
    Stage,
    breakdown,
    carry_profile,
    is_recording,
    note,
    record,
    record_apart,
    stage,
)
from elanus.base.telemetry.profile_report import as_html, as_text


def ticking(start_s: float = 0.0, step_s: float = 0.001) -> Callable[[], float]:
    """Return a clock that advances whenever it is read."""
    return itertools.count(start_s, step_s).__next__


def assert_consistent(root: Stage) -> None:
    """Assert that children lie within their parents and that the stages add up to the root's time."""
    for parent in root.walk():
        for child in parent.children:
            assert parent.start_ms - 1e-6 <= child.start_ms <= child.end_ms <= parent.end_ms + 1e-6
    assert sum(breakdown(root).values()) == pytest.approx(root.duration_ms)


def test_hooks_do_nothing_unless_a_profile_is_recorded() -> None:
    with stage("filter") as span:
        note(rows=1)
        assert span is None and not is_recording()
    assert carry_profile(len) is len
    with pytest.raises(KeyError), stage("filter"):
        raise KeyError


def test_threads_and_tasks_add_to_the_open_stage_until_it_ends() -> None:
    async def main() -> Stage:
        go_on = asyncio.Event()

        async def background() -> None:
            with stage("outlives"):
                await go_on.wait()
            with stage("late") as late:
                assert late is None

        with record("root", ticking()) as root:
            task = asyncio.ensure_future(background())
            await asyncio.sleep(0)
            with stage("threaded"):
                thread = threading.Thread(target=carry_profile(note), kwargs={"rows": 3})
                thread.start()
                thread.join()
        go_on.set()
        await task
        return root.finished()

    found = asyncio.run(main())
    assert [(one.name, one.details) for one in found.children] == [("outlives", {}), ("threaded", {"rows": 3})]
    assert_consistent(found)


def test_a_failed_stage_names_its_error() -> None:
    root = record("root", ticking())
    with pytest.raises(KeyError), root, stage("inner"):
        raise KeyError("a secret value")
    assert [one.details for one in root.finished().walk()] == [{"error": "KeyError"}] * 2


@pytest.mark.parametrize("remote_clock", [ticking(5000.0, 0.0001), ticking(-3.0, 1.0)], ids=["ahead", "too fast"])
def test_a_tree_from_another_clock_is_moved_into_its_call(remote_clock: Callable[[], float]) -> None:
    with record_apart("shard", remote_clock) as remote, stage("segment"):
        pass
    with record("root", ticking(100.0)) as root, stage("call") as call:
        assert call is not None
        call.attach(remote.encoded(), "node 3")
        call.attach(b"")
    found = root.finished()
    assert [(one.name, one.node) for one in found.walk()][2:] == [("shard", "node 3"), ("segment", "")]
    assert found.named("segment")[0].duration_ms > 0
    assert_consistent(found)


def test_the_number_of_stages_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    with record("root", ticking()) as root:
        for _ in range(profile.STAGES_MAX + 10):
            with stage("predicate"):
                pass
    found = root.finished()
    assert len(found.children) == profile.STAGES_MAX and found.details == {"truncated": True}
    assert len(as_text(found).splitlines()) < 15


@pytest.mark.parametrize("seed", range(10))
def test_shares_agree_with_counting_every_millisecond(seed: int) -> None:
    rng = random.Random(seed)

    def tree(start: int, end: int, depth: int) -> Stage:
        bounds = [sorted(rng.choices(range(start, end + 1), k=2)) for _ in range(rng.randrange(4) if depth else 0)]
        children = tuple(tree(first, last, depth - 1) for first, last in bounds)
        return Stage(name=rng.choice("abcd"), start_ms=start, duration_ms=end - start, children=children)

    root, expected = tree(0, 40, 3), dict.fromkeys("abcd", 0.0)
    for at in (tick + 0.5 for tick in range(40)):
        running = [one for one in root.walk() if one.start_ms < at < one.end_ms]
        innermost = [one for one in running if not any(child.start_ms < at < child.end_ms for child in one.children)]
        for one in innermost:
            expected[one.name] += 1 / len(innermost)
    assert dict.fromkeys("abcd", 0.0) | breakdown(root) == pytest.approx(expected)


def test_printing() -> None:
    filter_ = Stage(name="filter", duration_ms=1, details={"field": "<b>", "selectivity": 0.25, "cached": False})
    search = Stage(name="vector_search", start_ms=1, duration_ms=3, details={"params": {"ef": 64}})
    root = Stage(name="search", node="proxy", duration_ms=4, children=(filter_, search))
    assert as_text(root, ["Flush."]).splitlines() == [
        "search on proxy       4.00 ms",
        "├─ filter             1.00 ms  field=<b>, selectivity=25%, not cached",
        "└─ vector_search      3.00 ms  ef=64",
        "",
        "Total 4.00 ms: vector_search 75%, filter 25%",
        "Advice: Flush.",
    ]
    page = as_html(root, ["<script>"])
    assert "margin-left:25.0%;width:75.0%" in page and "field=&lt;b&gt;" in page and "<script>" not in page
