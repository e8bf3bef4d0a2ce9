"""Warns in the status report of a process whose call queue refuses or delays calls."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, cast

from elanus.base.call_ticket import Account, ConnectionKey
from elanus.base.runtime.call_queue import LONG_WAIT_S, Lane
from elanus.base.runtime.interfaces import Runtime
from elanus.model.history import format_time
from elanus.model.schema import DEFAULT_DATABASE
from elanus.model.status import CRITICAL, WARNING, StatusWarning

AFFECTED_CALLS_MIN: Final = 20
"""One stall of the process delays a few calls, which is no overload."""
NAME_CHARACTERS_MAX: Final = 255


def warn_of_overload(runtime: Runtime) -> Iterator[StatusWarning]:
    """Yield a warning for the event loop and one for the threads, if calls queue up for them."""
    for resource, lane in (("event loop", runtime.calls.loop_lane), ("threads", runtime.calls.thread_lane)):
        overload = lane.find_overload()
        if overload is None or overload.refused_count + overload.delayed_count < AFFECTED_CALLS_MIN:
            continue
        since_ms = runtime.clock.now_ms() - round(1000 * (runtime.clock.monotonic_s() - overload.since_s))
        yield StatusWarning(
            severity=CRITICAL if overload.refused_count >= AFFECTED_CALLS_MIN else WARNING,
            kind="overloaded",
            message=f"calls queue up for the {resource}: since {format_time(since_ms)}, {overload.refused_count:,} "
            f"ran out of time there, and {overload.delayed_count:,} more waited over {LONG_WAIT_S:g} s"
            f"{_describe_busiest(lane)}",
            advice="Send fewer or cheaper calls, set a rate limit, or add processes (--processes) or nodes.",
        )


def _describe_busiest(lane: Lane) -> str:
    busiest = lane.waiters.find_busiest()
    if busiest is None:
        return ""
    (user, database), (address, _), share = cast("tuple[Account, ConnectionKey, float]", busiest)
    caller = f"the user {user[:NAME_CHARACTERS_MAX]}" if user else "clients"
    database = database[:NAME_CHARACTERS_MAX] or DEFAULT_DATABASE
    return f"; {share:.0%} of the time went to {caller} in the database {database}, most of all from {address}"
