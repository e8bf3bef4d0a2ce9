"""Runs a function in a forked process and returns its result.

A simulation builds a large cyclic object graph, and freeing it costs almost a tenth of the run. A forked process starts
with everything loaded and warm, and exits without freeing anything.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from typing import NoReturn

from elanus.base.process.parent_death import end_with_parent


def settle() -> None:
    """Freeze all existing objects, so that forked processes never scan them for garbage."""
    gc.collect()
    gc.freeze()


def run_forked(work: Callable[[], bytes]) -> tuple[bytes, float]:
    """Run `work` in a forked process with garbage collection off; return its result and CPU seconds, including the
    fork.

    Raises `RuntimeError` if `work` raised; the traceback goes to stderr.
    """
    begun_s = time.process_time()
    sys.stdout.flush()
    reading, writing = os.pipe()
    end = end_with_parent(signal.SIGKILL)
    child = os.fork()
    if child == 0:
        end()
        os.close(reading)
        _work_and_end(work, writing)
    os.close(writing)
    with open(reading, "rb") as pipe:
        output = pipe.read()
    _, status, used = os.wait4(child, 0)
    if code := os.waitstatus_to_exitcode(status):
        raise RuntimeError(f"the forked worker process ended with status {code}")
    return output, time.process_time() - begun_s + used.ru_utime + used.ru_stime


def _work_and_end(work: Callable[[], bytes], writing: int) -> NoReturn:
    """Run `work` in the child and exit, never returning into the parent's code."""
    status = 1
    try:
        gc.disable()
        with open(writing, "wb") as pipe:
            pipe.write(work())
        status = 0
    finally:
        if status:
            traceback.print_exc()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)
