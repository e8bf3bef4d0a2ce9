"""Jobs in worker processes are bounded in number and memory, and leave nothing behind."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest

from elanus.base.errors import OverloadedError
from elanus.base.limits import GIB, MIB
from elanus.base.process import worker_pool
from elanus.base.process.memory_budget import MemoryBudget, MemoryFullError
from elanus.base.process.subprocess_rpc import CompanionError
from elanus.base.process.worker_pool import QUEUED_MAX, RUNNING_MAX, WorkerPool
from elanus.base.runtime.system import real_runtime

JOB = """
import os, threading
from elanus.base.process.worker_pool import serve_job

def main():
    def respond(scratch, message):
        if message == b"where":
            (scratch / "file").write_text("x")
            return f"{os.getpid()} {scratch}".encode()
        held = b"x" * int(message)
        threading.Event().wait()
    serve_job(lambda scratch: lambda message: respond(scratch, message))
"""


def with_pool(scenario: Callable[[WorkerPool], Coroutine[Any, Any, None]], limit_bytes: int = 2 * GIB) -> None:
    async def run() -> None:
        failures: list[BaseException] = []
        runtime = real_runtime(lambda name, error: failures.append(error))
        await scenario(WorkerPool(replace(runtime, memory=MemoryBudget(limit_bytes))))
        assert not failures

    asyncio.run(run())


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    (tmp_path / "sample_job.py").write_text(JOB)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    return "sample_job"


@pytest.mark.slow
def test_a_cancelled_job_leaves_no_process_and_no_files(module: str) -> None:
    async def scenario(pool: WorkerPool) -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as deadline, pool.start("job", module) as worker:
                pid, scratch = (await worker.call(b"where")).decode().split(" ", 1)
                assert os.listdir(scratch) == ["file"]
                deadline.reschedule(asyncio.get_running_loop().time() + 0.05)
                await worker.call(b"0")
        assert not psutil.pid_exists(int(pid))
        assert not os.path.isdir(scratch)  # noqa: ASYNC240

    with_pool(scenario)


@pytest.mark.slow
def test_a_job_that_outgrows_its_memory_fails(module: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_pool, "MEMORY_BYTES_MIN", 150 * MIB)

    async def scenario(pool: WorkerPool) -> None:
        async with pool.start("job", module) as worker:
            await worker.call(b"where")
            with pytest.raises(CompanionError, match="its process ended"):
                await worker.call(b"%d" % (160 * MIB))

    with_pool(scenario, 400 * MIB)


def test_jobs_beyond_the_queue_are_refused() -> None:
    async def scenario(pool: WorkerPool) -> None:
        running, release = [], asyncio.Event()

        async def hold() -> None:
            async with pool.start("job", "unused") as worker:
                running.append(worker)
                await release.wait()

        holders = [asyncio.create_task(hold()) for _ in range(RUNNING_MAX + QUEUED_MAX)]
        await asyncio.sleep(0)
        assert len(running) == RUNNING_MAX
        with pytest.raises(OverloadedError):
            await hold()
        release.set()
        await asyncio.gather(*holders)
        await hold()
        assert len(running) == len(holders) + 1

    with_pool(scenario)


@pytest.mark.parametrize(("limit_mib", "running_max"), [(400, 1), (1024, 1), (2048, 2)])
def test_running_jobs_fit_into_the_budget(limit_mib: int, running_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_pool, "_WAIT_S", 0.001)
    limits: list[int] = []
    peaks: list[tuple[int, int]] = []

    async def scenario(pool: WorkerPool) -> None:
        monkeypatch.setattr(pool, "_command", lambda module, scratch, limit: limits.append(limit) or ["unused"])

        async def job() -> None:
            async with pool.start("job", "unused"):
                peaks.append((len(limits), sum(limits)))
                await asyncio.sleep(0.01)
                limits.pop()

        await asyncio.gather(job(), job(), job())

    with_pool(scenario, limit_mib * MIB)
    assert len(peaks) == 3 and max(peaks)[0] == running_max and max(peaks)[1] < limit_mib * MIB


def test_job_without_room_is_refused() -> None:
    async def scenario(pool: WorkerPool) -> None:
        with pytest.raises(MemoryFullError, match=r"memory\.limit"):
            async with pool.start("job", "unused"):
                pass

    with_pool(scenario, 200 * MIB)
