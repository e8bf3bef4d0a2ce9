"""What comes of work that goes on without whoever waits for it: a future, and the one way to settle it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from typing import Any, TypeVar

T = TypeVar("T")


def open_outcome() -> asyncio.Future[Any]:
    """One that is still to be settled. Whoever waits for it may be gone by then."""
    outcome = asyncio.get_running_loop().create_future()
    outcome.add_done_callback(look_at)
    return outcome


def look_at(outcome: asyncio.Future[Any]) -> None:
    """Take note of the error, which asyncio reports otherwise once the outcome is forgotten."""
    if not outcome.cancelled():
        outcome.exception()


def settle(outcome: asyncio.Future[T], result: T | BaseException) -> None:
    """Tell the result, or the error to be raised, unless something was told before or the outcome was cancelled."""
    if outcome.done():
        return
    if isinstance(result, BaseException):
        outcome.set_exception(result)
    else:
        outcome.set_result(result)


async def settle_by(outcome: asyncio.Future[T], steps: Awaitable[T]) -> None:
    """Tell what the steps return or raise, whatever that is: it is for whoever waits. Only their cancellation is told
    to nobody."""
    try:
        settle(outcome, await steps)
    except Exception as error:
        settle(outcome, error)


async def gather_all(calls: Sequence[Awaitable[None]]) -> None:
    """Wait for all of them, then raise the first failure."""
    for outcome in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
