"""Runs async steps with bounded concurrency."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

AT_ONCE: Final = 4


async def side_by_side(steps: Iterable[Callable[[], Awaitable[None]]], at_once: int = AT_ONCE) -> None:
    """Run all steps, `at_once` at a time. On a failure, wait for the steps in flight and then raise its error."""
    waiting = iter(steps)

    async def take() -> None:
        nonlocal waiting
        for step in waiting:
            try:
                await step()
            except BaseException:
                waiting = iter(())
                raise

    for outcome in await asyncio.gather(*(take() for _ in range(at_once)), return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
