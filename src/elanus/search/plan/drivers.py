"""Read plans, and the two drivers that run them: inline on the event loop, or in batches on threads.

A plan is written once, as generators. The code between two yields runs on the event loop, so it may read what the loop
modifies in place, such as deletes and caches. Work that grows with the data is yielded as a *step*: its estimated cost,
and a call that may run on any thread. The driver sends back the call's result.

`ReadPlan.run_inline` makes the calls itself while the request's budget covers them. If it does not, `Offloader.run`
continues from the step at which it stopped, so no work is repeated. A plan may also make a call that the budget covers.

A call that raises `CacheMissError` is set aside while the other segments go on. The `Offloader` then fetches all that
was missed at once, and repeats those calls. After a miss between two yields, the segment's steps start again.
"""

from __future__ import annotations

import asyncio
import math
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextvars import Context, copy_context
from functools import partial
from itertools import islice
from typing import Any, Final

import msgspec

from elanus.base.cache_miss import CacheMissError, map_gathering_misses
from elanus.base.runtime.cancellation import check_cancelled
from elanus.base.runtime.core_shares import CORE_SHARES
from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import INLINE_US_MAX, LoopBudget, count_hand_offs
from elanus.base.telemetry.profile import Span, new_stage, stage
from elanus.index.scan.faiss_kernels import threads_set
from elanus.search.parallel import Lanes
from elanus.search.profiling import note_segment
from elanus.segment.growing import GrowingReader
from elanus.segment.reader import SegmentReader

type Step = tuple[float, Any]
"""A unit of work: its estimated cost in microseconds, and a call without arguments that may run on any thread.

A step that costs more than `INLINE_US_MAX` may have a list of calls instead. They may run concurrently, and the step's
result is the list of their results.
"""
type Steps[T] = Generator[Step, Any, T]
"""A generator that yields steps (cost, call), is sent the result of each call, and returns a T."""

BARRIER: Final[Step] = (sys.float_info.max, None)
"""A marker that a segment's generator yields to pause until all other segments have yielded it too, or have ended."""

SEGMENT_US: Final = 10.0
"""The fixed cost of one step, in microseconds. It makes many tiny segments exhaust the event loop's budget too."""
LONG_STEP_US: Final = 50_000.0
"""The estimated microseconds above which a piece of work counts as long.

Long work may not use the thread pool's one spare thread, so that short work does not queue behind it.
"""
BATCH_SEGMENTS_MAX: Final = 32
"""The most segments whose work is handed to a thread at once.

Their row masks exist at the same time, and are built without yielding to the event loop.
"""
MISSED_SEGMENTS_MAX: Final = 256
"""The most segments that wait together for one fetch of uncached data. Each holds its row mask meanwhile."""


class ReadPlan[T](msgspec.Struct, eq=False):
    """One read of some segments. It runs once.

    Subclasses define generators that read one segment and that merge the results. These yield their work as steps:
    pairs of an estimated cost and a call. `parts` holds the results so far, by the position of their segment. `on_done`
    is called after the last step.
    """

    readers: Sequence[SegmentReader]
    parts: dict[int, T] = {}
    on_done: Callable[[], None] | None = None
    is_background: bool = False
    """Whether no client waits for the result, so that the steps run at low priority."""
    fetch: Callable[[CacheMissError], Awaitable[None]] | None = None
    """The function that fetches the data named by a cache miss. If it is None, a cache miss fails the read."""
    miss: CacheMissError | None = None
    """The combined cache misses of all steps that wait for a fetch; None if no step waits."""
    _started: int = 0
    _pending: tuple[Steps[None], Step] | None = None
    """The work that was too costly to run on the event loop: a generator, and the (cost, function) that it yielded."""
    _profile: tuple[Span, Context] | None = None
    _missed: tuple[tuple[Steps[None], Step], ...] = ()
    """The (generator, work) pairs that had a cache miss, and wait for the data to be fetched."""
    _repeated: tuple[tuple[Steps[None], Step], ...] = ()
    """The (generator, work) pairs that had a cache miss, and can run again now that the data has been fetched."""
    _segment_of: dict[Steps[None], int] = {}
    _handed_in: set[int] = set()
    """The positions in `readers` of the segments that cannot be read again from the start after a cache miss.

    The work on such a segment has begun to merge the results of other segments, which a restart would lose.
    """
    _statistics: ReadPlan[Any] | None = None
    """The plan that collects BM25 statistics and must end before this plan starts; None if there is none left."""
    _siblings: list[Span] | None = None
    _outer: Context | None = None
    """The contextvars context from outside this read's profile stage, so that some work can be profiled apart from it.

    That work is on the growing segments and the final merge. It is set only if the read has sealed segments too.
    """
    waits_for_disk: bool = False
    """Whether any step may wait for a page fault, so that none runs on the event loop."""
    _at_barrier: list[Steps[None]] = []
    _past_barrier: list[Steps[None]] = []
    """The generators of the segments that paused to wait for all others, and may now resume. The last resumes first."""

    def read_segment(self, position: int, budget: LoopBudget) -> Steps[None] | None:
        """Return the steps that read `readers[position]`. Segments start in order, but finish in any."""
        raise NotImplementedError

    def merge(self) -> Steps[None] | None:
        """Return the steps that merge `parts` into a single result, or None if no merge is needed."""
        raise NotImplementedError

    def wait_for(self, statistics: ReadPlan[Any]) -> None:
        """Make this read wait for `statistics`, the read that collects BM25 term statistics for it.

        The result of that read is passed to `use_statistics`.
        """
        self._statistics = statistics

    def use_statistics(self, statistics: Any, result: Any) -> None:
        """Receive the BM25 statistics (`result`) that the read `statistics` collected, before any segment is read."""
        raise NotImplementedError

    def record(self, span: Span) -> None:
        """Profile this read: open the stage `span` now, record the read's work in it, and close it when the read ends.

        If the read has both sealed and growing segments, each growing one gets a stage of its own.
        """
        if self._statistics is not None and (first := new_stage(span.name)) is not None:
            self._statistics.record(first)
        growing_count = sum(type(reader) is GrowingReader for reader in self.readers)
        if 0 < growing_count < len(self.readers):
            self._outer = copy_context()
            self._siblings = []
        span.note(segments=len(self.readers) - (0 if self._outer is None else growing_count))
        self._profile = span, copy_context()
        self._profile[1].run(span.__enter__)

    def run_inline(self, budget: LoopBudget, driver: str = "inline") -> T | None:
        """Run the plan on the event loop while its estimated work fits into `budget`.

        Return the result, or None if an `Offloader` must do the rest on threads.
        """
        if self._statistics is not None:
            if (counted := self._statistics.run_inline(budget)) is None:
                return None
            self.finish_statistics(counted)
        count = len(self.readers)
        if self.waits_for_disk:
            budget = LoopBudget(-1.0)
        while self._started <= count:
            if self._at_barrier and self._started == count and not self._past_barrier:
                self._past_barrier, self._at_barrier = self._at_barrier[::-1], []
            if (pending := self._start_next(budget)) is not None:
                self._pending = pending
                return None
            if self.miss is not None:
                return None
        if self.on_done is not None:
            self.on_done()
        if self._profile is not None:
            span, context = self._profile
            for stage_span in (span, *(self._siblings or ())):
                stage_span.note(driver=driver)
            context.run(span.__exit__, None, None, None)
        (result,) = self.parts.values()
        return result

    @property
    def current(self) -> ReadPlan[Any]:
        """The read to work on next: `self`, unless it still waits for another read to collect BM25 statistics."""
        return self._statistics or self

    def finish_statistics(self, result: Any) -> None:
        """Pass the BM25 statistics that this read has waited for to `use_statistics`, and end the wait."""
        statistics, self._statistics = self._statistics, None
        self.use_statistics(statistics, result)

    @property
    def pending_us(self) -> float:
        """The estimated microseconds of the work that was too costly to run on the event loop; 0 if there is none."""
        if self._pending is None:
            return 0.0
        _, (cost_us, _) = self._pending
        return cost_us

    @property
    def unfinished_count(self) -> int:
        """The number of segments with work ready to run. Those that wait for data or for each other do not count."""
        untaken_count = max(0, len(self.readers) - self._started + (self._pending is not None))
        return untaken_count + len(self._repeated) + len(self._past_barrier)

    def _start_next(self, budget: LoopBudget) -> tuple[Steps[None], Step] | None:
        """Start the work on the next segment, or the final merge if none is left, and run it until `budget` is spent.

        The work is a generator of (cost, function) pairs. If a pair is too costly to run here, return the generator and
        that pair. Return None if the work has ended or must wait.
        """
        if self._past_barrier:
            resumed = self._past_barrier.pop()
            step = self.resume(resumed, None, budget)
            return None if step is None else (resumed, step)
        position = self._started
        self._started = position + 1
        try:
            if self._profile is not None:
                steps: Steps[None] | None = self._record_apart(position)
            else:
                steps = self.read_segment(position, budget) if position < len(self.readers) else self.merge()
            step = None if steps is None else next(steps, None)
        except CacheMissError as miss:
            self._restart(position, miss)
            return None
        if steps is None or step is None:
            return None
        self._segment_of[steps] = position
        step = self._run_from(steps, step, budget)
        return None if step is None else (steps, step)

    def resume(self, steps: Steps[None], result: Any, budget: LoopBudget) -> Step | None:
        """Send `result` to the generator `steps`, and run the work that it then yields until `budget` is spent.

        The generator yields (estimated cost, function) pairs. Return the first pair that is too costly to run here, or
        None if the generator has ended or must wait.
        """
        return self._run_from(steps, (-math.inf, None), budget, result)

    def _run_from(self, steps: Steps[None], step: Step, budget: LoopBudget, result: Any = None) -> Step | None:
        """Run `step`, and the further steps that the generator `steps` yields, until `budget` is spent.

        A step is an (estimated cost, function) pair, and the function's result is sent to the generator. If `step` has
        no function, `result` is sent instead. Return the first step that is too costly to run here. Return None if the
        generator ends, has a cache miss, or pauses for the other segments.
        """
        while step[0] <= budget.left_us and step[0] != BARRIER[0]:
            if step[1] is not None:
                budget.left_us -= step[0]
                try:
                    result = step[1]()
                except CacheMissError as miss:
                    self.set_aside(steps, step, miss)
                    return None
            try:
                step = steps.send(result)
            except StopIteration:
                return None
            except CacheMissError as miss:
                self._restart(self._segment_of[steps], miss)
                return None
        if step[0] == BARRIER[0]:
            self._at_barrier.append(steps)
            return None
        return step

    def set_aside(self, steps: Steps[None], step: Step, miss: CacheMissError) -> None:
        """Hold a step that had a cache miss, until `fetch_missed` has fetched its data."""
        self._missed += ((steps, step),)
        self.miss = self.miss or CacheMissError(miss.message)
        self.miss.add(miss)

    def _restart(self, position: int, miss: CacheMissError) -> None:
        """Schedule a segment to be read from the start once the data of the cache miss is fetched.

        Raises CacheMissError for work that has consumed other segments' results, such as the merge, since it cannot run
        again.
        """
        if position == len(self.readers) or position in self._handed_in:
            raise CacheMissError(miss.message, miss.blocks)
        steps = self._steps_after_pause(position)
        self._segment_of[steps] = position
        self.set_aside(steps, next(steps), miss)

    def _steps_after_pause(self, position: int) -> Steps[None]:
        yield 0.0, lambda: None
        is_recorded = self._profile is not None
        yield from (
            self._record_apart(position) if is_recorded else self.read_segment(position, LoopBudget(-1.0))
        ) or ()

    async def fetch_missed(self) -> None:
        """Fetch the data of all cache misses so far, and make the steps that had them ready to run again."""
        miss, self.miss = self.miss, None
        assert miss is not None
        if self.fetch is None:
            raise CacheMissError(miss.message, miss.blocks)
        await self.fetch(miss)
        self._repeated, self._missed = self._repeated + self._missed, ()

    def abandon(self) -> None:
        """End the unfinished steps, which may hold a claim on memory.

        Their reference cycle with the plan would also keep files mapped.
        """
        for steps in self._segment_of:
            steps.close()
        self._pending = None
        self._missed = self._repeated = ()
        self._segment_of = {}
        self._at_barrier = []
        self._past_barrier = []
        if self._statistics is not None:
            self._statistics.abandon()

    def _record_apart(self, position: int) -> Steps[None]:
        assert self._profile is not None
        is_merge = position == len(self.readers)
        if self._outer is None or not (is_merge or type(self.readers[position]) is GrowingReader):
            return _in_context(self._profile[1].copy(), self._record_steps(position))
        return _in_context(
            self._outer.copy(), self._record_steps(position) if is_merge else self._record_growing(position)
        )

    def _record_growing(self, position: int) -> Steps[None]:
        with stage("growing", segments=1) as span:
            if span is not None and self._siblings is not None:
                self._siblings.append(span)
            yield from self._record_steps(position)

    def _record_steps(self, position: int) -> Steps[None]:
        if position == len(self.readers):
            yield from self.merge() or ()
            return
        with stage("segment") as span:
            note_segment(span, self.readers[position])
            yield from self.read_segment(position, LoopBudget(-1.0)) or ()

    def take_segment(self) -> tuple[Steps[None], Step] | None:
        """Hand out work on one more segment, or return None if none is ready.

        The result is the generator that reads the segment, and the (cost, function) pair that it needs to have run
        next.
        """
        if self._pending is not None and self._started <= len(self.readers):
            return self.take_pending()
        if self._repeated:
            first, self._repeated = self._repeated[0], self._repeated[1:]
            return first
        while (self._started < len(self.readers) or self._past_barrier) and len(self._missed) < MISSED_SEGMENTS_MAX:
            if (taken := self._start_next(LoopBudget(-1.0))) is not None:
                return taken
        return None

    def take_pending(self) -> tuple[Steps[None], Step] | None:
        """Remove and return the work that was too costly to run on the event loop, or None if there is none.

        The result is a generator, and the (cost, function) pair that it yielded last.
        """
        pending, self._pending = self._pending, None
        return pending


def run_together[T](branches: Sequence[Steps[T]]) -> Steps[list[T]]:
    """Run several generators of steps (`branches`) in lockstep, and return the result of each.

    Their steps (cost, call) are combined, so that they share thread hand-offs and fetches of uncached data. At most
    `BATCH_SEGMENTS_MAX` generators run at once.
    """
    if len(branches) == 1:
        return [(yield from branches[0])]
    results: list[Any] = [None] * len(branches)
    for start in range(0, len(branches), BATCH_SEGMENTS_MAX):
        numbers = range(start, min(start + BATCH_SEGMENTS_MAX, len(branches)))
        running = [(number, copy_context(), None) for number in numbers]  # Each has its own stages in a profile.
        try:
            while waiting := _advance(branches, running, results):
                running = yield from _call_together(waiting)
        finally:
            for number, context, _ in running:
                context.run(branches[number].close)
    return results


def _advance(
    branches: Sequence[Steps[Any]], running: Sequence[tuple[int, Context, Any]], results: list[Any]
) -> list[tuple[int, Context, Step]]:
    """Send each running generator (branch) the result of its last step, and return the steps that they yield next.

    The return value of a branch that ends is stored in `results`.
    """
    waiting = []
    for number, context, outcome in running:
        try:
            waiting.append((number, context, context.run(branches[number].send, outcome)))
        except StopIteration as end:
            results[number] = end.value
    return waiting


def _call_together(waiting: Sequence[tuple[int, Context, Step]]) -> Steps[list[tuple[int, Context, Any]]]:
    """Yield the next steps (cost, call) of several generators as one combined step.

    `waiting` has (generator number, context, step) triples. Return them with each step replaced by its result.
    """
    calls = []
    cost_us = 0.0
    for _, context, (step_us, call) in waiting:
        calls += [partial(context.copy().run, part) for part in (call if isinstance(call, list) else [call])]
        cost_us += step_us
    outcomes = iter((yield cost_us, calls if cost_us > INLINE_US_MAX else partial(_call_in_turn, calls)))
    return [
        (number, context, list(islice(outcomes, len(call))) if isinstance(call, list) else next(outcomes))
        for number, context, (_, call) in waiting
    ]


def _call_in_turn(calls: Sequence[Callable[[], Any]]) -> list[Any]:
    return map_gathering_misses(lambda call: call(), calls)


class Offloader:
    """Runs plans on at most `threads` compute threads."""

    def __init__(self, compute: Compute, threads: int) -> None:
        self._compute = compute
        self._lanes = Lanes(threads)
        self._long_steps = asyncio.Semaphore(threads)
        self._threads = threads
        self._running_count = 0
        """The number of foreground plans that have steps running on threads, or waiting for threads."""

    def count_idle_threads(self) -> int:
        """Return how many threads one running plan may use: an equal share among the reads of the whole server."""
        return min(math.ceil(self._threads / max(1, self._running_count)), CORE_SHARES.count_cores_per_read())

    async def run[T](self, plan: ReadPlan[T]) -> T:
        """Run the steps that are left, and return the result."""
        try:
            if (first := plan.current) is not plan:
                first.fetch = plan.fetch
                plan.finish_statistics(await self.run(first))
                if (result := plan.run_inline(LoopBudget(), "threads")) is not None:
                    return result
            while True:
                await self._run_on_threads(plan)
                if plan.miss is not None:
                    await plan.fetch_missed()
                elif (result := plan.run_inline(LoopBudget(), "threads")) is not None:
                    return result
        finally:
            plan.abandon()

    async def _run_on_threads(self, plan: ReadPlan[Any]) -> None:
        """Run a read's remaining work on threads: first the work on each segment, then the merge of their results.

        Return once every part of the work has ended, or has paused to wait for uncached data or for the other segments.
        """
        weight = 0 if plan.is_background else 1
        self._count_running(weight)
        try:
            # Each turn takes at least one segment, and turns after the last segment do nothing.
            turns = range(plan.unfinished_count)
            lanes_max = CORE_SHARES.count_cores_per_read()
            await self._lanes.each(turns, lambda _: self._run_batch(plan, _take_batch(plan)), lanes_max)
            if (merging := plan.take_pending()) is not None:
                await self._run_batch(plan, [merging])
        finally:
            self._count_running(-weight)

    def _count_running(self, change: int) -> None:
        self._running_count += change
        CORE_SHARES.add_reads(change)

    async def _run_batch(self, plan: ReadPlan[Any], batch: list[tuple[Steps[None], Step]]) -> None:
        """Run the work of several generators on threads, until each generator has ended or must wait.

        `batch` pairs each generator with the (cost, function) that it yielded last. The function's result is sent back
        to it.
        """
        while batch:
            results = await self._call([step for _, step in batch], plan.is_background)
            budget = LoopBudget(-1.0) if plan.waits_for_disk else LoopBudget()
            called, batch = batch, []
            for (steps, step), result in zip(called, results, strict=True):
                if isinstance(result, CacheMissError):
                    plan.set_aside(steps, step, result)
                elif (following := plan.resume(steps, result, budget)) is not None:
                    batch.append((steps, following))

    async def _call(self, steps: list[Step], is_background: bool) -> list[Any]:
        """Return the result of each step's call. The calls are spread over idle threads if their cost justifies it."""
        calls = [call for _, call in steps]
        if is_background:
            return await self._compute.run_low_priority(_call_on_one_core, calls)
        cost_us = sum(cost_us for cost_us, _ in steps)
        run = self._run_long if cost_us > LONG_STEP_US else self._compute.run
        parts = [part for call in calls for part in (call if isinstance(call, list) else [call])]
        thread_count = min(len(parts), count_hand_offs(cost_us), self.count_idle_threads())
        if thread_count == 1:
            return await run(_call_all, calls)
        waiting = deque(enumerate(parts))
        outcomes = list[Any]([None] * len(parts))
        try:
            await asyncio.gather(*(run(_call_waiting, waiting, outcomes) for _ in range(thread_count)))
        finally:
            waiting.clear()
        results = iter(outcomes)
        return [_join(list(islice(results, len(call)))) if isinstance(call, list) else next(results) for call in calls]

    async def _run_long[T](self, function: Callable[..., T], *arguments: Any) -> T:
        async with self._long_steps:
            return await self._compute.run(function, *arguments)


class PausedPlan[T]:
    """The owner of a plan that has left the event loop. Call it to run the rest.

    A read may be cancelled, or fail in another source, at any time before that. Dropping this then abandons the plan.
    """

    __slots__ = ("_offloader", "_plan")

    def __init__(self, offloader: Offloader, plan: ReadPlan[T]) -> None:
        self._offloader = offloader
        self._plan: ReadPlan[T] | None = plan

    async def __call__(self, fetch: Callable[[CacheMissError], Awaitable[None]] | None = None) -> T:
        """Return the plan's result. `fetch` replaces its function for cache misses."""
        plan, self._plan = self._plan, None
        assert plan is not None
        plan.fetch = fetch or plan.fetch
        return await self._offloader.run(plan)

    def __del__(self) -> None:
        if self._plan is not None:
            self._plan.abandon()


def _take_batch(plan: ReadPlan[Any]) -> list[tuple[Steps[None], Step]]:
    """Collect work from several of a read's segments, until there is enough to be worth handing to a thread.

    Return a (generator, step) pair for each segment. The step is the (cost, function) that the generator yielded last.
    """
    batch: list[tuple[Steps[None], Step]] = []
    cost_us = 0.0
    while cost_us <= INLINE_US_MAX and len(batch) < BATCH_SEGMENTS_MAX and (taken := plan.take_segment()) is not None:
        batch.append(taken)
        cost_us += taken[1][0]
    return batch


def _call_all(calls: Sequence[Any]) -> list[Any]:
    return [_join(_call_all(call)) if isinstance(call, list) else _try_call(call) for call in calls]


def _call_waiting(waiting: deque[tuple[int, Callable[[], Any]]], outcomes: list[Any]) -> None:
    """Pop (index, function) pairs from a queue shared with other threads, and put each result in `outcomes[index]`."""
    while True:
        try:
            position, call = waiting.popleft()
        except IndexError:
            return
        outcomes[position] = _try_call(call)


def _try_call(call: Callable[[], Any]) -> Any:
    """Return the call's result, or the CacheMissError that it raised."""
    check_cancelled()
    try:
        return call()
    except CacheMissError as miss:
        return miss.with_traceback(None)


def _join(results: list[Any]) -> list[Any] | CacheMissError:
    """Return `results` if none of them is a CacheMissError, and otherwise one error that combines all misses."""
    misses = [result for result in results if isinstance(result, CacheMissError)]
    for miss in misses[1:]:
        misses[0].add(miss)
    return misses[0] if misses else results


def _call_on_one_core(calls: Sequence[Any]) -> list[Any]:
    """Run `calls` in turn and return their results, with native code limited to one core instead of using all."""
    with threads_set(1):
        return _call_all(calls)


def _in_context(context: Context, steps: Steps[None]) -> Steps[None]:
    """Run the generator `steps`, and the calls that it yields, in the contextvars `context`.

    A profiled segment needs its own context, since its profile stages stay open while other segments are read.
    """
    result = None
    while True:
        try:
            cost_us, call = context.run(steps.send, result)
        except StopIteration:
            return
        try:
            if isinstance(call, list):
                result = yield cost_us, [partial(context.copy().run, part) for part in call]
            else:
                result = yield cost_us, partial(context.copy().run, call)
        except GeneratorExit:  # The plan was abandoned.
            context.run(steps.close)
            raise
