"""Two decorators for the coordinator's calls.

`uninterrupted`, for calls that change the catalog: they run to their end also when the caller hangs up. Otherwise a
client's deadline could pass between the intent and the commit. The intent would stay open while other calls change the
same collection, and the next coordinator would carry it out on a catalog it was not made for: a second collection of
the name, or a partition of a collection that is gone. And a call that is cancelled between its transaction and the
reading back of what that changed would leave an outdated catalog in memory. For the same reasons the lead is given up
after an error that nobody foresaw: the next one reads the catalog anew, and ends or undoes what was begun (`ddl`).

`confirmed`, for calls that read the catalog: before they answer, the coordinator makes sure that it is still the active
one. Otherwise one that was replaced and does not know it yet could list a collection that its successor has dropped, or
deny a partition that its successor has created.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from functools import wraps
from typing import Any, TypeVar

from elanus.base.errors import Action, ElanusError, OutcomeUnknownError, UnforeseenError
from elanus.base.runtime.error_isolation import contained
from elanus.base.runtime.futures import open_outcome, settle
from elanus.nodes.coordinator.leader import Leader

S = TypeVar("S")
Q = TypeVar("Q")
A = TypeVar("A")
Call = Callable[[S, Q], Coroutine[Any, Any, None]]


async def to_the_end(leader: Leader, steps: Coroutine[Any, Any, None], name: str) -> None:
    """Take the steps in a task of their own and wait for it; the caller's cancellation only ends the waiting."""
    outcome: asyncio.Future[None] = open_outcome()

    async def take() -> None:
        try:
            with contained(leader.tasks, name):
                await steps
            settle(outcome, None)
        except ElanusError as error:
            if isinstance(error, UnforeseenError):
                leader.give_up()
            settle(outcome, error)

    job = leader.tasks.spawn(take(), name=name)
    await job.wait()
    if not outcome.done():
        raise OutcomeUnknownError(f"{name}: the coordinator stopped")
    outcome.result()


def uninterrupted(call: Call[S, Q]) -> Call[S, Q]:
    """Makes a method with one request of an object with a `leader` run to its end."""

    @wraps(call)
    async def run(self: S, request: Q) -> None:
        leader: Leader = getattr(self, "leader")  # noqa: B009 - S is any class that has one
        await to_the_end(leader, call(self, request), call.__name__)

    return run


@asynccontextmanager
async def refusals_confirmed(leader: Leader) -> AsyncIterator[None]:
    """An error within that blames the request is raised only after `leader` has confirmed its lead: the catalog that
    the request does not fit may be outdated. UnavailableError, or the meta store's own error, when it has not."""
    try:
        yield
    except ElanusError as error:
        if error.action is Action.FIX_REQUEST:
            await leader.confirm()
        raise


def confirmed(call: Callable[..., Coroutine[Any, Any, A]]) -> Callable[..., Coroutine[Any, Any, A]]:
    """Makes a method of an object with a `leader` confirm the lead before it answers or refuses."""

    @wraps(call)
    async def answer(self: Any, *positional: Any, **named: Any) -> A:
        leader: Leader = self.leader
        async with refusals_confirmed(leader):
            found = await call(self, *positional, **named)
        await leader.confirm()
        return found

    return answer
