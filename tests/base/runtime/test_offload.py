"""Cheap work runs inline, expensive work on a thread."""

from __future__ import annotations

import asyncio
import threading

import pytest

from elanus.base.runtime.offload import INLINE_US_MAX, run_or_offload
from elanus.base.runtime.thread_pools import PoolCompute


def test_the_estimate_decides_where_work_runs() -> None:
    """Both paths return the result or propagate the exception."""
    compute = PoolCompute(1)

    async def both() -> list[int]:
        with pytest.raises(ZeroDivisionError):
            await run_or_offload(compute, INLINE_US_MAX + 1, divmod, 1, 0)
        return [await run_or_offload(compute, cost, threading.get_ident) for cost in (INLINE_US_MAX, INLINE_US_MAX + 1)]

    in_place, on_a_thread = asyncio.run(both())
    compute.close()
    assert in_place == threading.get_ident() != on_a_thread
