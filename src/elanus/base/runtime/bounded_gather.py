"""Many steps, a few at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

AT_ONCE: Final = 4


async def side_by_side(steps: Iterable[Callable[[], Awaitable[None]]], at_once: int = AT_ONCE) -> None:
    """Take all steps. After one has failed no other is begun; its error is raised when those under way have ended."""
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
