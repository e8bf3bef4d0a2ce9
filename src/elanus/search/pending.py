"""Pending reads: how a read says that it has to wait, and the driver that continues it.

A read *starts* in a plain call, which returns its result or a `PendingRead`. A pending read holds the work done so far,
so `finish` continues where the read stopped. A new kind of wait needs only a `WaitReason` and a call of `defer`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from enum import StrEnum
from typing import Final

import msgspec

from elanus.base.telemetry.metrics import METRICS
from elanus.base.telemetry.profile import open_span
from elanus.model.reads import Hits, QueryResult

_WAITS: Final = METRICS.counter("elanus_read_waits_total", "Times that a read had to wait, by the reason.", ("reason",))
_NO_PIN: Final = nullcontext()


class WaitReason(StrEnum):
    """What a read waits for. The guide to EXPLAIN describes each."""

    RECOVERY = "recovery"
    CONSISTENCY = "consistency"
    STATISTICS = "statistics"
    DELETES = "deletes"
    QUERY_NODE = "query node"
    SEGMENTS = "segments"
    FILES = "files"
    INTERIM_INDEX = "interim index"
    THREADS = "threads"


class PendingRead(msgspec.Struct, frozen=True):
    """A search or query that has paused to wait for something (`reason`).

    Await `resume()` to continue it. Do so within the context `pin`, which keeps its segments loaded.
    """

    reason: WaitReason
    resume: Callable[[], Awaitable[StartedRead]]
    pin: AbstractContextManager[object] = _NO_PIN


type ReadResult = Hits | QueryResult
type StartedRead = ReadResult | PendingRead


def defer(
    reason: WaitReason, resume: Callable[[], Awaitable[StartedRead]], pin: AbstractContextManager[object] = _NO_PIN
) -> PendingRead:
    """Return a pending read, and record its reason in the metrics and in the request's profile."""
    record_wait(reason)
    return PendingRead(reason, resume, pin)


def record_wait(reason: WaitReason) -> None:
    """Record one more wait of a read that is already pending."""
    _WAITS.of(reason).inc()
    span = open_span()
    if span is not None:
        reasons = span.details.setdefault("waited", [])
        if reason not in reasons:
            reasons.append(reason.value)


async def finish(read: StartedRead) -> ReadResult:
    """Continue a read until it has a result."""
    while isinstance(read, PendingRead):
        with read.pin:
            read = await read.resume()
    return read


async def finish_all[T](reads: Sequence[T | PendingRead], finish_one: Callable[[PendingRead], Awaitable[T]]) -> list[T]:
    """Return `reads` with each pending read replaced by the result of `finish_one`.

    Several pending reads run concurrently. A single one is awaited without a task.
    """
    pending = [read for read in reads if isinstance(read, PendingRead)]
    if len(pending) <= 1:
        results = [await finish_one(read) for read in pending]
    else:
        with ExitStack() as pins:  # The tasks begin only in the event loop's next iteration.
            for read in pending:
                pins.enter_context(read.pin)
            results = await asyncio.gather(*map(finish_one, pending))
    remaining = iter(results)
    return [next(remaining) if isinstance(read, PendingRead) else read for read in reads]
