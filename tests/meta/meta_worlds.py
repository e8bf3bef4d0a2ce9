"""Runtime and stores for the meta tests."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from pathlib import Path

from elanus.app.bucket.stores import take_over
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.meta.local import LocalMetaStore
from elanus.meta.sqlite import open_sqlite
from elanus.objects.memory import MemoryObjectStore
from elanus.testing.conformance.meta import ManualClock
from elanus.testing.fakes.memory_meta import open_memory
from tests.support.waiting import WAIT_S_MAX


@dataclasses.dataclass
class Harness:
    """A store on the real runtime with a clock of its own."""

    store: LocalMetaStore
    clock: ManualClock
    runtime: Runtime
    second_s: float = 1.0

    async def pass_time(self, seconds: float) -> None:
        await self.clock.advance(seconds)


def play(kind: str, directory: Path, scenario: Callable[[Harness], Awaitable[None]]) -> None:
    """Run the scenario on a fresh store of this kind, failing if any task dies."""

    async def main() -> None:
        failures: list[str] = []
        clock = ManualClock()
        real = real_runtime(lambda name, error: failures.append(f"{name}: {error!r}"))
        runtime = Runtime(clock, real.random, real.tasks, real.compute, real.files)
        store: LocalMetaStore
        if kind == "bucket":
            store = (await take_over(runtime, MemoryObjectStore())).meta
        elif kind == "sqlite":
            store = await open_sqlite(runtime, str(directory / "meta.db"))
        else:
            store = open_memory(runtime)
        try:
            await asyncio.wait_for(scenario(Harness(store, clock, runtime)), WAIT_S_MAX)
        finally:
            await store.close()
            await real.stop_tasks()
            real.close()
        assert not failures, failures

    asyncio.run(main())
