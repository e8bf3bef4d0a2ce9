"""A story that is told once, and all that could happen in it.

At each moment at which something could happen the process forks. In the fork, a branch, it happens; the story waits
until that has ended, and goes on as if nothing had been. A branch has all that the story has, its running event loop
too, but no threads: this is for scripts that need none, not for the processes of pytest.
"""

from __future__ import annotations

import asyncio
import gc
import os
from typing import NoReturn

EXIT_FAILED = 1


class Branches:
    """Those of one story."""

    def __init__(self) -> None:
        self.told: list[bytes] = []
        """What came of each."""
        self._telling = -1

    def begin(self) -> bool:
        """True in a branch that begins here; False in the story, when it has ended. One that fails says why, and ends
        the story."""
        loop = asyncio.get_running_loop()
        reading, writing = os.pipe()
        branch = os.fork()
        if branch == 0:
            gc.disable()
            os.close(reading)
            self._telling = writing
            asyncio._set_running_loop(loop)  # asyncio forgets in a forked process that one runs
            return True
        os.close(writing)
        with open(reading, "rb") as pipe:
            self.told.append(pipe.read())
        if os.waitpid(branch, 0)[1]:
            os._exit(EXIT_FAILED)
        return False

    def end(self, told: bytes) -> NoReturn:
        """End this branch. Nothing is taken apart: its memory goes as a whole."""
        with open(self._telling, "wb") as pipe:
            pipe.write(told)
        os._exit(0)
