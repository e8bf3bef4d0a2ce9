"""Runs async steps with bounded concurrency."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

AT_ONCE: Final = 4


async def side_by_side(steps: Iterable[Callable[[], Awaitable[None]]], at_once: int = AT_ONCE) -> None:
    """Run all steps, `at_once` at a time. After a failure, start no more, wait for those in flight, and raise."""
    waiting, has_failed = iter(steps), False

    async def take() -> None:
        nonlocal has_failed
        while not has_failed and (step := next(waiting, None)):
            try:
                await step()
            except BaseException:
                has_failed = True
                raise

    for outcome in await asyncio.gather(*(take() for _ in range(at_once)), return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
