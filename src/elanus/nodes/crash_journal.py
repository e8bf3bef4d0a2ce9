"""The crash journal: keeps a job that kills its process from doing so at every start.

A node creates an empty marker file before it runs a job (import, index build, compaction, segment load) and removes it
when the job ends or is cancelled. A marker that is found at the next start means that the process died during the job.
After `DEATHS_MAX` deaths the job fails instead of running. Markers are not synced: they survive the process, which is
all that matters here.

The process may have died of something else. So a job with one death runs again only after a pause, and never at the
same time as another such job of its node. A job that ends, even with an error, clears its record. A process that
expects to be killed, such as an embedded store's helper without a client, suspends the journal.

WAL replay has too many steps for a marker each. It appends to a trail file instead, before and after each record, and
the next start turns an unfinished last step into a marker.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from typing import Final

from elanus.base.errors import DiskFullError, ElanusError, StorageError
from elanus.base.runtime.interfaces import AppendFile, Runtime

DEATHS_MAX: Final = 2
PROBATION_S: Final = 2.0
"""The pause before a job runs again. A process that is killed right after each start does not count against it."""
_DIGEST_LENGTH: Final = 16
_STEP_JOURNAL: Final = "trail"
_STEP_ENDED: Final = b"." * _DIGEST_LENGTH


class JobCrashedError(ElanusError):
    """The job was not run, because the process died in its previous attempts."""

    code = 1001


class CrashJournal:
    """The markers of one node, in a directory of their own. Without a directory nothing is recorded."""

    def __init__(self, runtime: Runtime, directory: str = "") -> None:
        self._runtime = runtime
        self._directory = directory
        self._probation = asyncio.Lock()
        self._is_suspended = False
        self._markers: set[str] = set()
        """The markers of the running jobs, which exist unless the journal is suspended."""
        self._deaths: dict[str, list[str]] = {}
        """Markers that earlier processes left, by the digest of their subject."""
        for name in runtime.files.list(directory) if directory else ():
            if marker := self._marker_from_steps(name) if name.startswith(_STEP_JOURNAL) else name:
                self._deaths.setdefault(marker.partition("-")[0], []).append(marker)

    def _marker_from_steps(self, name: str) -> str:
        """Rename a trail that ends within a step to that step's marker, and return it. Remove any other trail."""
        files, path = self._runtime.files, f"{self._directory}/{name}"
        with suppress(DiskFullError, StorageError):
            last = files.read(path, max(0, files.size(path) - _DIGEST_LENGTH))
            if len(last) == _DIGEST_LENGTH and last.isalnum():
                marker = last.decode() + name.removeprefix(_STEP_JOURNAL)
                files.rename(path, f"{self._directory}/{marker}")
                return marker
            files.remove(path)
        return ""

    def check(self, subject: str, way_out: str = "") -> None:
        """Raise JobCrashedError if the process died `DEATHS_MAX` times during `subject`."""
        digest = _digest(subject)
        if len(self._deaths.get(digest, ())) >= DEATHS_MAX:
            way_out = way_out or f"to try again, delete {self._directory}/{digest}-* and restart the server"
            raise JobCrashedError(f"the process died {DEATHS_MAX} times during {subject}; {way_out}")

    @contextmanager
    def open_step_journal(self) -> Iterator[StepJournal]:
        """Open a trail for the duration of the block."""
        file = None
        if self._directory:
            name = f"{_STEP_JOURNAL}-{self._runtime.random.token()}"
            with suppress(DiskFullError, StorageError):
                file = self._create(name)
        try:
            yield StepJournal(self, file)
        finally:
            if file is not None:
                file.close()
                self._remove([name])

    @asynccontextmanager
    async def running(self, subjects: Sequence[str], way_out: str = "") -> AsyncIterator[None]:
        """Record that a job runs within the block.

        `subjects` identify the job across restarts, such as "the compaction of segment 7"; deaths are counted for each.
        `way_out` tells the user how to start the job afresh. Raises JobCrashedError if the process died `DEATHS_MAX`
        times in a job with one of these subjects.
        """
        for subject in subjects:
            self.check(subject, way_out)
        is_suspect = any(_digest(subject) in self._deaths for subject in subjects)
        if is_suspect:
            await self._runtime.clock.sleep(PROBATION_S)
        async with self._probation if is_suspect else nullcontext():
            markers = self._marker_names(subjects)
            self._markers.update(markers)
            self._mark(markers)
            try:
                yield
            except Exception:
                self.forget(subjects)
                raise
            else:
                self.forget(subjects)
            finally:
                self._markers.difference_update(markers)
                if not self._is_suspended:
                    self._remove(markers)

    def set_suspended(self, is_suspended: bool) -> None:
        """Set whether a death from now on is not counted against the jobs that run then."""
        if is_suspended != self._is_suspended:
            self._is_suspended = is_suspended
            (self._remove if is_suspended else self._mark)(sorted(self._markers))

    def forget(self, subjects: Sequence[str]) -> None:
        """Clear the deaths that were counted for these subjects."""
        for subject in subjects:
            self._remove(self._deaths.pop(_digest(subject), ()))

    def _marker_names(self, subjects: Sequence[str]) -> list[str]:
        return [f"{_digest(one)}-{self._runtime.random.token()}" for one in subjects] if self._directory else []

    def _mark(self, markers: Sequence[str]) -> None:
        """Create the markers. A disk that takes none must not keep the job from running."""
        if not self._is_suspended:
            with suppress(DiskFullError, StorageError):
                for name in markers:
                    self._create(name).close()

    def _create(self, name: str) -> AppendFile:
        if not self._runtime.files.exists(self._directory):
            self._runtime.files.make_directory(self._directory)
        return self._runtime.files.create(f"{self._directory}/{name}")

    def _remove(self, markers: Sequence[str]) -> None:
        for name in markers:
            with suppress(DiskFullError, StorageError):
                self._runtime.files.remove(f"{self._directory}/{name}")


class StepJournal:
    """Records short steps that run one after another, at two unsynced appends each."""

    def __init__(self, journal: CrashJournal, file: AppendFile | None) -> None:
        self._journal = journal
        self._file = file

    @contextmanager
    def step(self, subject: str) -> Iterator[None]:
        """Record that the block runs, which must not await. Raises JobCrashedError like `CrashJournal.check`."""
        self._journal.check(subject)
        self._append(_digest(subject).encode())
        yield
        self._append(_STEP_ENDED)
        self._journal.forget([subject])

    def _append(self, entry: bytes) -> None:
        if self._file is not None:
            with suppress(DiskFullError, StorageError):  # A store on a full disk must still open.
                self._file.append(entry)


def _digest(subject: str) -> str:
    return hashlib.sha256(subject.encode(errors="replace")).hexdigest()[:_DIGEST_LENGTH]
