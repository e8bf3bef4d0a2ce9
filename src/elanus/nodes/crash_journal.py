"""The crash journal: keeps a job that kills its process from doing so at every start.

A node creates an empty marker file before it runs a job (import, index build, compaction, segment load) and removes it
when the job ends or is cancelled. A marker that is found at the next start means that the process died during the job.
After `DEATHS_MAX` deaths the job fails instead of running. Markers are not synced: they survive the process, which is
all that matters here.

The process may have died of something else. So a job with one death runs again only after a pause, and never at the
same time as another such job of its node. A job that ends, even with an error, clears its record.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import Final

from elanus.base.errors import DiskFullError, ElanusError, StorageError
from elanus.base.runtime.interfaces import Runtime

DEATHS_MAX: Final = 2
PROBATION_S: Final = 2.0
"""The pause before a job runs again. A process that is killed right after each start does not count against it."""


class JobCrashedError(ElanusError):
    """The job was not run, because the process died in its previous attempts."""

    code = 1001


class CrashJournal:
    """The markers of one node, in a directory of their own. Without a directory nothing is recorded."""

    def __init__(self, runtime: Runtime, directory: str = "") -> None:
        self._runtime = runtime
        self._directory = directory
        self._probation = asyncio.Lock()
        self._deaths: dict[str, list[str]] = {}
        """Markers that earlier processes left, by the digest of their subject."""
        for name in runtime.files.list(directory) if directory else ():
            self._deaths.setdefault(name.partition("-")[0], []).append(name)

    @asynccontextmanager
    async def running(self, subjects: Sequence[str], way_out: str = "") -> AsyncIterator[None]:
        """Record that a job runs within the block.

        `subjects` identify the job across restarts, such as "the compaction of segment 7"; deaths are counted for each.
        `way_out` tells the user how to start the job afresh. Raises JobCrashedError if the process died `DEATHS_MAX`
        times in a job with one of these subjects.
        """
        for subject in subjects:
            digest = _digest(subject)
            if len(self._deaths.get(digest, ())) >= DEATHS_MAX:
                way_out = way_out or f"to try again, delete {self._directory}/{digest}-* and restart the server"
                raise JobCrashedError(f"the process died {DEATHS_MAX} times during {subject}; {way_out}")
        is_suspect = any(_digest(subject) in self._deaths for subject in subjects)
        if is_suspect:
            await self._runtime.clock.sleep(PROBATION_S)
        async with self._probation if is_suspect else nullcontext():
            markers = self._mark(subjects)
            try:
                yield
            except Exception:
                self.forget(subjects)
                raise
            else:
                self.forget(subjects)
            finally:
                self._remove(markers)

    def forget(self, subjects: Sequence[str]) -> None:
        """Clear the deaths that were counted for these subjects."""
        for subject in subjects:
            self._remove(self._deaths.pop(_digest(subject), ()))

    def _mark(self, subjects: Sequence[str]) -> list[str]:
        """Create the markers. A disk that takes none must not keep the job from running."""
        markers: list[str] = []
        if self._directory:
            with suppress(DiskFullError, StorageError):
                if not self._runtime.files.exists(self._directory):
                    self._runtime.files.make_directory(self._directory)
                for subject in subjects:
                    markers.append(f"{_digest(subject)}-{self._runtime.random.token()}")
                    self._runtime.files.create(f"{self._directory}/{markers[-1]}").close()
        return markers

    def _remove(self, markers: Sequence[str]) -> None:
        with suppress(DiskFullError, StorageError):
            for name in markers:
                self._runtime.files.remove(f"{self._directory}/{name}")


def _digest(subject: str) -> str:
    return hashlib.sha256(subject.encode(errors="replace")).hexdigest()[:16]
