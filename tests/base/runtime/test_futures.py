"""Futures for work that continues after its waiter has gone."""

from __future__ import annotations

import asyncio
import gc
from typing import Any

import pytest

from elanus.base.errors import UnavailableError
from elanus.base.runtime.tasks import create_detached_future, settle, wait_shielded


def test_first_outcome_wins_and_unobserved_error_is_not_logged() -> None:
    reported: list[dict[str, Any]] = []

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
        message, failed, left, unseen = (create_detached_future() for _ in range(4))
        settle(message, 1)
        settle(message, UnavailableError("late"))
        assert await message == 1
        settle(failed, UnavailableError("not now"))
        settle(failed, 1)
        with pytest.raises(UnavailableError, match="not now"):
            await failed
        left.cancel()
        settle(left, 1)
        assert left.cancelled()
        settle(unseen, UnavailableError("nobody waits"))
        await asyncio.sleep(0)
        del unseen
        gc.collect()

    asyncio.run(main())
    assert not reported


def test_shared_future_outlasts_a_waiter_and_its_error_is_not_logged() -> None:
    reported: list[dict[str, Any]] = []

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
        shared = create_detached_future()
        leaving, staying = (asyncio.ensure_future(wait_shielded(shared)) for _ in range(2))
        await asyncio.sleep(0)
        leaving.cancel()
        await asyncio.wait([leaving])
        settle(shared, UnavailableError("not now"))
        with pytest.raises(UnavailableError, match="not now"):
            await staying

    asyncio.run(main())
    gc.collect()
    assert not reported
