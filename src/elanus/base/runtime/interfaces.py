"""The runtime interfaces: Elanus's only access to time, randomness, ids, concurrency and the disk.

Production injects real implementations (`base.runtime.system`) and the simulator injects virtual ones. The code that
uses them cannot tell the difference.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, Final, Protocol, runtime_checkable

from elanus.base.process.memory_budget import MemoryBudget
from elanus.base.runtime.call_queue import CallQueue
from elanus.base.thresholds import Thresholds, load_thresholds

UNKNOWN_FREE_BYTES: Final = 1 << 62
"""Free space assumed for a volume that reports no size, such as some network shares: effectively unlimited."""


class Clock(Protocol):
    """A source of time. Wall-clock time may jump; monotonic time never goes backwards."""

    def now_ms(self) -> int:
        """Return the wall-clock time in milliseconds since 1970-01-01 UTC."""
        ...

    def monotonic_s(self) -> float:
        """Return monotonic time in seconds, from an arbitrary origin."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Yield to the event loop for at least `seconds`."""
        ...


class Random(Protocol):
    """A source of random numbers and unique ids."""

    def token(self) -> str:
        """Return a unique 16-character hexadecimal token."""
        ...

    def uniform(self) -> float:
        """Return a float in [0, 1)."""
        ...

    def below(self, bound: int) -> int:
        """Return an integer in [0, bound)."""
        ...


class Job(Protocol):
    """A handle to a running task."""

    def cancel(self) -> None:
        """Cancel the task at its next await."""
        ...

    def done(self) -> bool:
        """Return whether the task has finished, failed or been cancelled."""
        ...

    def call_when_done(self, callback: Callable[[], object]) -> None:
        """Call `callback` once the task has ended, even if it was cancelled before it started."""
        ...

    async def wait(self) -> None:
        """Wait for the task to end. Re-raises its exception, except its own cancellation."""
        ...


class Tasks(Protocol):
    """Concurrency on the event loop. A task that dies of an unexpected error takes its role down."""

    def spawn(self, coroutine: Coroutine[Any, Any, Any], *, name: str) -> Job:
        """Start `coroutine`; its failure is reported to the supervisor, never swallowed."""
        ...

    async def timeout[T](self, seconds: float, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine`, or cancel it and raise TimeoutError after `seconds`."""
        ...

    def report(self, name: str, error: Exception) -> None:
        """Report to the supervisor an unexpected error that failed only the operation `name`."""
        ...


class Compute(Protocol):
    """Thread pools for work that would block the event loop for more than about a millisecond."""

    async def run[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Run on a serving thread: at most one per core, one OpenMP thread each."""
        ...

    async def run_background[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Run on a background thread, which may use all cores but the spared ones (flushes, merges, imports).

        It has normal priority, except in an embedded store that is not being searched.
        """
        ...

    async def run_build[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Like `run_background`, for a function whose steps each choose their priority (`run_long_step`)."""
        ...

    async def run_low_priority[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Run work that no search waits for (recall samples) on a thread that yields to all others."""
        ...

    async def run_aside[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Run on a single dedicated thread, so that a flood of short jobs (password hashing) delays only itself."""
        ...

    async def run_io[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Run a blocking disk call on an I/O thread."""
        ...

    async def run_long_io[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Run a disk call that may take seconds on one of a few other threads, so that the WAL never waits for it."""
        ...


class AppendFile(Protocol):
    """An append-only file. After any error the handle is unusable: every later call raises StorageError."""

    def append(self, data: bytes | memoryview) -> None:
        """Write at the end; not durable before `sync`."""
        ...

    def gather(self, parts: Sequence[bytes | memoryview]) -> None:
        """Append the parts in order without concatenating large ones; not durable before `sync`.

        After DiskFullError the file may contain a prefix of the bytes, but never all of them. After any other error it
        may contain all of them.
        """
        ...

    def sync(self) -> None:
        """Return when everything appended so far survives power loss."""
        ...

    def close(self) -> None:
        """Release the handle without syncing. Idempotent."""
        ...


@runtime_checkable
class PreallocatingFile(AppendFile, Protocol):
    """An `AppendFile` whose space can be written ahead, so that syncing an append need not change its metadata."""

    def preallocate(self, filler: bytes) -> None:
        """Add `filler` at the end of the file, for later appends to overwrite. Readers see what is left of it.

        A power loss before the sync of such an append leaves each of its sectors either old or new.
        """
        ...


class ReadFile(Protocol):
    """An immutable file opened for thread-safe random reads. It is closed when the last reference is dropped."""

    @property
    def chunk_count(self) -> int:
        """The number of chunks read so far."""
        ...

    def read_chunks(self, offsets: Sequence[int], into: Sequence[memoryview]) -> None:
        """Fill each buffer from its offset, prefetching all ranges before waiting for the first.

        Raises StorageError on an I/O error or if the file ends before a buffer is full.
        """
        ...


class SparseFile(Protocol):
    """A mapped file whose unwritten parts take no space. It is closed when the last reference is dropped."""

    @property
    def data(self) -> memoryview:
        """The read-only mapping, which shows later writes and outlives this object. Unwritten bytes are undefined."""
        ...

    def write_at(self, offset: int, data: bytes) -> None:
        """Write within the file, even if it has been removed. Thread-safe, and never durable."""
        ...


@runtime_checkable
class SparseFiles(Protocol):
    """`Files` that may support sparse files."""

    def create_sparse(self, path: str, size_bytes: int) -> SparseFile | None:
        """Create a new file of this size. Return None, leaving the file, if the file system cannot map it."""
        ...


@runtime_checkable
class DatedFiles(Protocol):
    """`Files` that know when a file was last written."""

    def modified_ns(self, path: str) -> int:
        """Return a value that changes with every write. Raises FileNotFoundError."""
        ...


def modified_ns(files: Files, path: str) -> int:
    """Return when a file was last written, or 0 if these files do not record that."""
    return files.modified_ns(path) if isinstance(files, DatedFiles) else 0


def is_absolute(path: str) -> bool:
    """Return whether `Files` takes this path: `/data`, `//server/share/data` or `C:/data`."""
    return path.startswith("/") or path[1:3] == ":/"


class Files(Protocol):
    """The file system. Paths are as `SYSTEM.absolute_path` returns them. All calls block: use `Compute.run_io`.

    Creating, linking, renaming or removing a name is durable only after `sync_directory` on its directory. No plain
    OSError escapes: ENOSPC becomes DiskFullError, a missing file FileNotFoundError, an existing file FileExistsError,
    and everything else StorageError.
    """

    def create(self, path: str) -> AppendFile:
        """Create a new file for appending. Raises FileExistsError if it exists."""
        ...

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        """Return bytes [offset, offset + length), or fewer at the end of the file."""
        ...

    def open(self, path: str) -> ReadFile:
        """Open the file for sparse random reads, with read-ahead disabled."""
        ...

    def map(self, path: str) -> memoryview:
        """Map the whole file read-only. The mapping lives as long as it is referenced and holds no descriptor."""
        ...

    def size(self, path: str) -> int:
        """Return the file's size in bytes."""
        ...

    def exists(self, path: str) -> bool:
        """Return whether a file or directory exists at `path`."""
        ...

    def link(self, source: str, target: str) -> None:
        """Create a hard link atomically.

        Raises FileExistsError if `target` exists, and NoHardLinksError if the file system has no hard links.
        """
        ...

    def rename(self, source: str, target: str) -> None:
        """Rename a file, silently replacing `target`. For private temporary files only."""
        ...

    def remove(self, path: str) -> None:
        """Remove a file; a missing file is not an error."""
        ...

    def list(self, path: str) -> list[str]:
        """Return the sorted names in a directory, or none if there is no such directory.

        A file manager's own are left out."""
        ...

    def make_directory(self, path: str) -> None:
        """Durably create a directory and its parents; an existing directory is not an error."""
        ...

    def remove_directory(self, path: str) -> bool:
        """Remove a directory if it is empty; return whether this call removed it. A failure is not an error."""
        ...

    def sync_directory(self, path: str) -> None:
        """Make the entries of a directory durable."""
        ...

    def locked(self, path: str) -> AbstractContextManager[None]:
        """Hold an exclusive lock on `path` against all threads and processes on this machine; create the file if
        needed.

        Raises StorageError if the file system does not support locks.
        """
        ...

    def free_bytes(self, path: str) -> int:
        """Return the space available to this process on the volume of `path`, or UNKNOWN_FREE_BYTES if not reported."""
        ...


_NEW_QUEUE: Final[Any] = object()


@dataclass(frozen=True, slots=True)
class Runtime:
    """The bundle of runtime services, passed down from `app/`."""

    clock: Clock
    random: Random
    tasks: Tasks
    compute: Compute
    files: Files
    memory: MemoryBudget = field(default_factory=MemoryBudget)
    thresholds: Thresholds = field(default_factory=load_thresholds)
    calls: CallQueue = _NEW_QUEUE
    """Shared by the copies that `dataclasses.replace` makes, so that a process has one."""

    def __post_init__(self) -> None:
        if self.calls is _NEW_QUEUE:
            object.__setattr__(self, "calls", CallQueue(self.clock.monotonic_s))
