"""Helpers for futures whose work continues even if the waiting caller has gone."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from typing import Any, TypeVar

T = TypeVar("T")


def open_outcome() -> asyncio.Future[Any]:
    """Create a pending future whose exception does not have to be retrieved."""
    outcome = asyncio.get_running_loop().create_future()
    outcome.add_done_callback(look_at)
    return outcome


def look_at(outcome: asyncio.Future[Any]) -> None:
    """Mark the future's exception as retrieved, so that asyncio does not log it at garbage collection."""
    if not outcome.cancelled():
        outcome.exception()


def settle(outcome: asyncio.Future[T], result: T | BaseException) -> None:
    """Set the future's result or exception, unless it is already done or cancelled."""
    if outcome.done():
        return
    if isinstance(result, BaseException):
        outcome.set_exception(result)
    else:
        outcome.set_result(result)


async def settle_by(outcome: asyncio.Future[T], steps: Awaitable[T]) -> None:
    """Await `steps` and pass the result or exception to `outcome`. Cancellation is not passed on."""
    try:
        settle(outcome, await steps)
    except Exception as error:
        settle(outcome, error)


async def gather_all(calls: Sequence[Awaitable[None]]) -> None:
    """Wait for all calls, then raise the first failure."""
    for outcome in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
