"""Divides the cores and the memory of a process without an event loop among its concurrent calls.

Each call works on its own thread, so a small one never waits for the end of a large one. The other cores help the
oldest call that has steps left.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from typing import NamedTuple


class SizedStep(NamedTuple):
    """Work that releases the GIL, and the memory that it needs meanwhile."""

    run: Callable[[], None]
    size: int


class StepPool:
    """Runs at most `cores` steps at once, whose sizes sum to at most `size_max`. A larger step runs alone."""

    def __init__(self, cores: int, size_max: int) -> None:
        self._cores = cores
        self._size_max = size_max
        self._helpers = ThreadPoolExecutor(max(1, cores - 1))
        self._running_sizes: list[int] = []
        self._step_ended = threading.Condition()
        self._next_in_line = threading.Lock()
        """Held by the step that waits for capacity, so that smaller ones cannot starve it."""

    def run(self, steps: Sequence[SizedStep]) -> None:
        """Run the steps of one call and wait for them. Raises the error of a step that fails. Thread-safe."""
        pending = iter(steps)  # shared by the threads

        def work() -> None:
            for step in pending:
                with self._reserve(step.size):
                    step.run()

        helpers = [self._helpers.submit(work) for _ in range(min(self._cores, len(steps)) - 1)]
        try:
            work()
        finally:
            started = [helper for helper in helpers if not helper.cancel()]
            wait(started)
        for helper in started:
            helper.result()

    @contextmanager
    def _reserve(self, size: int) -> Iterator[None]:
        with self._next_in_line, self._step_ended:
            self._step_ended.wait_for(lambda: self._fits(size))
            self._running_sizes.append(size)
        try:
            yield
        finally:
            with self._step_ended:
                self._running_sizes.remove(size)
                self._step_ended.notify()

    def _fits(self, size: int) -> bool:
        running = self._running_sizes
        return not running or (len(running) < self._cores and sum(running) + size <= self._size_max)
