"""Concurrent calls that share a process's cores and memory."""

from __future__ import annotations

import threading
import time
from functools import partial

import numpy as np
import pytest

from elanus.base.runtime.step_pool import SizedStep, StepPool
from elanus.base.runtime.thread_pools import gather_in_threads, run_in_threads
from tests.support.waiting import WAIT_S_MAX


@pytest.mark.parametrize("step_counts", [(4,), (1, 1, 1, 1), (3, 1)])
def test_calls_use_all_cores(step_counts: tuple[int, ...]) -> None:
    cores, step = StepPool(4, 100), SizedStep(threading.Barrier(4, timeout=WAIT_S_MAX).wait, 25)
    run_in_threads([partial(cores.run, [step] * count) for count in step_counts])


def test_limits_hold_across_calls_and_an_error_stays_in_its_call() -> None:
    cores, running, snapshots = StepPool(3, 100), [], []

    def step(size: int) -> None:
        running.append(size)
        time.sleep(0.001)
        snapshots.append(running.copy())
        running.remove(size)

    sizes_by_call = np.random.default_rng(0).choice([1, 1, 1, 40, 70, 200], (6, 20)).tolist()
    calls = [[SizedStep(partial(step, size), size) for size in sizes] for sizes in sizes_by_call]
    calls.append([SizedStep(partial(int, text), 100) for text in ("1", "bad", "2")])
    *outcomes, failure = gather_in_threads([partial(cores.run, steps) for steps in calls])
    assert outcomes == [None] * 6 and isinstance(failure, ValueError)
    assert len(snapshots) == 120
    assert all(len(sizes) <= 3 and (sum(sizes) <= 100 or sizes == [200]) for sizes in snapshots)
