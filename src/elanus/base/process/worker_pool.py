"""Runs jobs in short-lived subprocesses, so that they take neither the GIL nor the memory of the serving process.

Each job gets a new process of low priority, a scratch directory and a memory limit. All three end with the job, also if
it is cancelled. The limit is reserved in the server's budget, because a container that runs out of memory is killed
whole. This module implements both ends.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from elanus.base.errors import OverloadedError
from elanus.base.limits import GIB, MIB
from elanus.base.platform import SYSTEM
from elanus.base.platform.interpreter import python_command
from elanus.base.process.memory_budget import BACKGROUND_SHARE, Consumer
from elanus.base.process.subprocess_rpc import RpcSubprocess, serve_requests
from elanus.base.runtime.interfaces import Runtime

RUNNING_MAX: Final = 2
QUEUED_MAX: Final = 8
MEMORY_BYTES_MIN: Final = 512 * MIB
MEMORY_BYTES_MAX: Final = 4 * GIB
"""A worker may use a quarter of the server's memory budget, within these bounds, if that much is free."""
FREE_BYTES_MIN: Final = 256 * MIB
"""With less free memory than this, a job is refused."""
_WAIT_S: Final = 0.1
_NICENESS: Final = 5
"""Low enough to yield to searches, and high enough for a job to finish on a saturated server."""
_MEMORY_CHECK_S: Final = 0.05
_LAUNCH: Final = "from {module} import main; main()"


class WorkerPool:
    """Limits the number of concurrent jobs of one server process."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._slots = asyncio.Semaphore(RUNNING_MAX)
        self._job_count = 0
        self._reserved_bytes = 0

    @asynccontextmanager
    async def start(self, name: str, module: str) -> AsyncIterator[RpcSubprocess]:
        """Wait for a slot and memory, and yield a process that runs `module.main`, which must call `serve_job`.

        `name` is for error messages. Raises OverloadedError if too many jobs are waiting, or MemoryFullError.
        """
        if self._job_count >= RUNNING_MAX + QUEUED_MAX:
            raise OverloadedError(f"{name}: too many jobs are waiting; retry later")
        self._job_count += 1
        try:
            async with self._slots, self._reserve_memory() as memory_bytes:
                scratch = tempfile.mkdtemp(prefix="elanus-job-")
                worker = RpcSubprocess(self._runtime, name, self._command(module, scratch, memory_bytes))
                try:
                    yield worker
                finally:
                    await asyncio.shield(self._end(worker, scratch))
        finally:
            self._job_count -= 1

    @asynccontextmanager
    async def _reserve_memory(self) -> AsyncIterator[int]:
        """Reserve and yield a job's limit. The job waits for other jobs to end, and then takes what is free."""
        budget = self._runtime.memory
        size_bytes = min(max(budget.limit_bytes // 4 or MEMORY_BYTES_MAX, MEMORY_BYTES_MIN), MEMORY_BYTES_MAX)
        while not budget.free_space(size_bytes, BACKGROUND_SHARE):
            if not self._reserved_bytes:
                size_bytes = int(BACKGROUND_SHARE * budget.limit_bytes) - budget.used_bytes()
                if size_bytes < FREE_BYTES_MIN:
                    raise budget.refusal(FREE_BYTES_MIN)
                break
            await self._runtime.clock.sleep(_WAIT_S)
        self._reserved_bytes += size_bytes
        try:
            with budget.charge(Consumer.IMPORTS, size_bytes if budget.limit_bytes else 0):
                yield size_bytes
        finally:
            self._reserved_bytes -= size_bytes

    def _command(self, module: str, scratch: str, memory_bytes: int) -> list[str]:
        return python_command(_LAUNCH.format(module=module), scratch, str(memory_bytes))

    async def _end(self, worker: RpcSubprocess, scratch: str) -> None:
        await worker.close()
        await self._runtime.compute.run_io(shutil.rmtree, scratch, True)


def serve_job(make_responder: Callable[[Path], Callable[[bytes], bytes]]) -> None:
    """Run the worker's side. `make_responder` receives the scratch directory, and returns the request handler."""
    scratch, memory_bytes = Path(sys.argv[1]), int(sys.argv[2])
    SYSTEM.lower_process_priority(_NICENESS)
    threading.Thread(target=_exit_above, args=(memory_bytes,), daemon=True).start()
    try:
        serve_requests(make_responder(scratch))
    finally:
        shutil.rmtree(scratch, ignore_errors=True)  # The server may have been killed.


def _exit_above(memory_bytes: int) -> None:
    while SYSTEM.resident_bytes() <= memory_bytes:
        time.sleep(_MEMORY_CHECK_S)
    sys.stderr.write(f"elanus: a job was stopped because it needed more than {memory_bytes // MIB} MiB of memory\n")
    os._exit(1)
