"""Shared helpers for the model provider tests."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import SystemClock, real_runtime
from elanus.functions.providers.allowlist import ProviderPolicy
from elanus.functions.providers.models import Models
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from tests.support.model_servers import DIMENSION, KEY

VECTOR = FieldSchema(101, "vector", DataType.FLOAT_VECTOR, type_params={"dim": str(DIMENSION)})


class HurriedClock(SystemClock):
    """A clock whose `sleep` returns immediately and advances the time."""

    def __init__(self) -> None:
        self.slept_s = 0.0

    def monotonic_s(self) -> float:
        return super().monotonic_s() + self.slept_s

    async def sleep(self, seconds: float) -> None:
        self.slept_s += seconds
        await asyncio.sleep(0)


def with_models[T](
    work: Callable[[Models], Awaitable[T]], *origins: str, environment: dict[str, str] | None = None, **limits: Any
) -> tuple[T, float]:
    """Run `work` and return its result and the seconds slept."""
    failures: list[tuple[str, BaseException]] = []

    async def main() -> tuple[T, float]:
        real = real_runtime(lambda *failure: failures.append(failure))
        clock = HurriedClock()
        runtime: Runtime = replace(real, clock=clock)
        variables = {"MILVUS_OPENAI_API_KEY": KEY} if environment is None else environment
        try:
            return await work(
                Models(runtime, ProviderPolicy(frozenset(origins), {}, variables), **limits)
            ), clock.slept_s
        finally:
            await real.stop_tasks()
            real.close()

    result = asyncio.run(main())
    assert not failures
    return result
