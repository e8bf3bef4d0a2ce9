"""Runs a scenario once and forks at every point where a fault could occur.

The fault is injected in the child (a branch); the parent waits for it and then continues unaffected. A branch inherits
everything, including the running event loop, except threads. Use this in single-threaded scripts, not in pytest
processes.
"""

from __future__ import annotations

import asyncio
import gc
import os
from typing import NoReturn

EXIT_FAILED = 1


class Branches:
    """The forked branches of one scenario."""

    def __init__(self) -> None:
        self.told: list[bytes] = []
        """The result of each branch."""
        self._telling = -1

    def begin(self) -> bool:
        """Fork.

        Return True in the branch, and False in the parent once the branch has exited. A failing branch prints its error
        and aborts the scenario.
        """
        loop = asyncio.get_running_loop()
        reading, writing = os.pipe()
        branch = os.fork()
        if branch == 0:
            gc.disable()
            os.close(reading)
            self._telling = writing
            asyncio._set_running_loop(loop)  # asyncio forgets the running loop after a fork
            return True
        os.close(writing)
        with open(reading, "rb") as pipe:
            self.told.append(pipe.read())
        if os.waitpid(branch, 0)[1]:
            os._exit(EXIT_FAILED)
        return False

    def end(self, told: bytes) -> NoReturn:
        """Exit this branch immediately, without cleanup."""
        with open(self._telling, "wb") as pipe:
            pipe.write(told)
        os._exit(0)
