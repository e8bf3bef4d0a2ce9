"""What Elanus needs from an operating system. `testing.conformance.platform` checks an implementation.

Every call raises plain OSError. Methods with a body are hints and tuning, which a system may leave as they are.
`import elanus` loads this package, so it imports nothing slow.
"""

from __future__ import annotations

import errno
import mmap
import os
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from elanus.base.platform.interpreter import python_command

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop
    from signal import Signals

UNSUPPORTED: Final = frozenset({errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY})
"""Errors meaning that the file system does not implement the call: nothing was attempted and nothing is lost."""


class System(ABC):
    """An operating system."""

    has_unix_sockets: bool
    """Whether there are Unix sockets, and with them clusters."""
    socket_path_bytes_max = 103
    shares_ports = False
    """Whether the kernel spreads the connections of one port over several processes."""
    code_triple = "unknown-linux-gnu"
    """The end of an LLVM target triple for ELF objects that follow this system's calling convention."""
    removes_open_files: bool
    """Whether a file can be removed or replaced while it is open or mapped."""
    wait_s_min = 0.0
    """Shorter timeouts of a waiting thread are rounded down to zero, so that it spins."""
    stop_signals: tuple[Signals, ...]
    """The signals that ask a process to stop."""
    own_process_group: Mapping[str, Any]
    """Arguments of `subprocess.Popen` for a child that does not receive its parent's Ctrl-C."""

    # --- paths ------------------------------------------------------------------------------------------------------
    def absolute_path(self, path: str | os.PathLike[str]) -> str:
        """Return a user's path, or that of a `file:` URL, as Elanus passes paths around: absolute, split by '/'."""
        return os.path.abspath(path)

    def native_path(self, path: str) -> str:
        """Return an absolute path in the form that system calls and libraries accept at any length."""
        return path

    def canonical_path(self, path: str) -> str:
        """Return the one `absolute_path` that all spellings of an existing directory have in common."""
        return os.path.realpath(path)

    @abstractmethod
    def cache_home(self, environment: Mapping[str, str]) -> str:
        """Return the directory for this user's caches, or an empty string if the user has none."""

    @abstractmethod
    def runtime_home(self) -> str:
        """Return the path of the directory for this user's sockets and secrets. It may not exist."""

    @abstractmethod
    def make_private_directory(self, path: str) -> None:
        """Create a directory that only this user can enter. Raises FileExistsError if the name is taken."""

    @abstractmethod
    def is_private_directory(self, path: str, *, others_may_read: bool = False) -> bool:
        """Return whether this user owns the directory and no other, except an administrator, has access to it."""

    # --- files, by descriptor ---------------------------------------------------------------------------------------
    @abstractmethod
    def open(self, path: str, flags: int) -> int:
        """Like `os.open`: in binary mode, not inherited, and without barring others from renaming the file."""

    @abstractmethod
    def read_at(self, descriptor: int, length: int, offset: int) -> bytes:
        """Return up to `length` bytes at `offset`. Only one thread may use the descriptor."""

    @abstractmethod
    def read_into(self, descriptor: int, buffer: memoryview, offset: int) -> int:
        """Read into a buffer from `offset` and return the number of bytes. Threads may share the descriptor."""

    @abstractmethod
    def write_parts(self, descriptor: int, parts: Sequence[memoryview]) -> int:
        """Write a prefix of at most 1,024 concatenated parts and return its length."""

    @abstractmethod
    def sync(self, descriptor: int) -> None:
        """Return when the file's content survives power loss."""

    @abstractmethod
    def sync_directory(self, path: str) -> None:
        """Return when the directory's entries survive power loss. Raises StorageError if they never would."""

    @abstractmethod
    def map(self, descriptor: int, size: int) -> memoryview:
        """Map a non-empty file read-only. The mapping outlives the descriptor and counts against no limit on them."""

    def remove(self, path: str) -> None:
        """Remove a file."""
        os.unlink(self.native_path(path))

    def is_busy(self, error: OSError) -> bool:
        """Return whether a call may have failed only because a process has the file open or mapped."""
        return False

    @abstractmethod
    def free_bytes(self, path: str) -> int | None:
        """Return the space available to this process on the volume of `path`, or None if it reports no size."""

    def start_writeback(self, descriptor: int) -> None:
        """Start writing the file's dirty pages. The following `sync` reports any error."""
        return

    def disable_read_ahead(self, descriptor: int) -> None:
        """Announce random reads."""
        return

    def prefetch(self, descriptor: int, offset: int, length: int) -> None:
        """Start reading a range that is needed soon."""
        return

    def prefetch_mapped(self, address: int, length: int) -> None:
        """Like `prefetch`, for a range of mapped memory."""
        return

    def reports_cached_pages(self, address: int) -> bool:
        """Return whether `cached_pages` tells the truth about the mapping at this address. Slow if many do not."""
        return False

    def cached_pages(self, address: int, length: int) -> bytes:
        """Return a byte for each page that a range of mapped memory touches: 1 if it is in memory, else 0."""
        return bytes((address % mmap.PAGESIZE + length + mmap.PAGESIZE - 1) // mmap.PAGESIZE)

    def set_mapped_read_ahead(self, address: int, length: int, *, is_enabled: bool) -> None:
        """Say whether a page fault in a range of mapped memory also reads the pages around its own."""
        return

    def map_again_for_random_reads(self, address: int, length: int) -> memoryview | None:
        """Return a second view of a mapped file's range, without read-ahead, or None if there can be none."""
        return None

    def create_shared_memory(self, size_bytes: int) -> tuple[mmap.mmap, str]:
        """Return zeroed memory, and the path by which a child can map it while it lives. It needs no file system.

        Raises OSError.
        """
        raise OSError("sharing memory with a subprocess needs Linux")

    # --- locks ------------------------------------------------------------------------------------------------------
    @abstractmethod
    def lock(self, descriptor: int, *, wait: bool, shared: bool = False) -> None:
        """Lock an unlocked open file against every other opening of it, until `unlock` or the end of the process.

        The file stays readable. Raises BlockingIOError if it is locked and `wait` is not set.
        """

    @abstractmethod
    def unlock(self, descriptor: int) -> None:
        """Release the lock that `lock` took."""

    @abstractmethod
    def open_directory_lock(self, path: str) -> int:
        """Return a descriptor by which `lock` locks a directory, without adding a file to it."""

    # --- processes --------------------------------------------------------------------------------------------------
    @abstractmethod
    def start_daemon(self, code: str, arguments: Sequence[str], stderr: int, environment: Mapping[str, str]) -> None:
        """Run Python code in a process that outlives this one and its terminal, and that needs no reaping."""

    def start_python(self, code: str, *arguments: str, **options: Any) -> subprocess.Popen[Any]:
        """Run Python code in a child with `own_process_group`. `options` are the stream arguments of `Popen`."""
        return subprocess.Popen(python_command(code, *arguments), **self.own_process_group, **options)

    @abstractmethod
    def request_stop(self, process: subprocess.Popen[Any]) -> None:
        """Send one of the `stop_signals` to a child that was started with `own_process_group`."""

    @abstractmethod
    def watch_stop_signals(self, loop: AbstractEventLoop, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` on the main thread's loop at each of the `stop_signals`. Return a function that ends this."""

    @abstractmethod
    def wait_readable(self, pipe: int, seconds: float | None = None) -> bool:
        """Wait until a pipe has data or no writer, and return False if `seconds` pass first."""

    def use_utf8_output(self) -> None:
        """Write UTF-8 to standard output and error if the default would be a legacy code page."""
        return

    def after_fork(self, callback: Callable[[], None]) -> None:
        """Have every child that is forked from now on call `callback` first."""
        return

    def end_with_parent(self, number: Signals) -> Callable[[], None]:
        """Return a function that a forked child calls first, to receive that signal when its parent dies."""
        return lambda: None

    @abstractmethod
    def descriptors_max(self) -> int | None:
        """Return the limit on open files and sockets together, or None if there is none."""

    def raise_descriptors_max(self) -> None:
        """Raise that limit as far as is allowed; shells default to about a thousand."""
        return

    @abstractmethod
    def monotonic_s(self) -> float:
        """Return monotonic time that includes suspension: term checks must expire while a laptop sleeps."""

    # --- memory -----------------------------------------------------------------------------------------------------
    @abstractmethod
    def physical_memory_bytes(self) -> int:
        """Return the size of the machine's memory."""

    @abstractmethod
    def resident_bytes(self) -> int:
        """Return this process's resident memory, including mapped files."""

    @abstractmethod
    def anonymous_bytes(self, pid: int) -> int:
        """Return the memory of a process that no file backs; 0 if it has ended or the system does not report it."""

    def shared_anonymous_bytes(self, pid: int) -> int:
        """Return how much of `anonymous_bytes` falls to other processes if each page is divided among its users.

        Slow for a large process. Returns 0 if the system does not report it.
        """
        return 0

    def total_anonymous_bytes(self) -> int:
        """Return the `anonymous_bytes` of all processes and all shared memory; 0 if the system does not report it."""
        return 0

    @abstractmethod
    def map_code(self, code: bytes) -> int:
        """Copy machine code to executable, read-only pages that are never freed, and return their address."""

    def limit_heap(self, arenas: int, large_bytes: int) -> None:
        """Limit malloc's arenas, and have it return each block of `large_bytes` to the system when it is freed."""
        return

    def trim_heap(self) -> None:
        """Have malloc return its free pages to the system."""
        return

    # --- scheduling -------------------------------------------------------------------------------------------------
    @abstractmethod
    def lower_process_priority(self, niceness: int) -> None:
        """Make this process yield to others. Call it before starting threads. `niceness` is as for `nice(1)`."""

    def lower_thread_priority(self, niceness: int) -> None:
        """Make the calling thread yield to the other threads of this process."""
        return

    def try_set_session_priority(self, niceness: int) -> bool:
        """Make a daemon's whole session yield to other sessions, or with 0 stop that. Return False to be called again.

        It matters only where a thread's priority counts within its session alone.
        """
        return True

    def set_time_slice(self, seconds: float) -> None:
        """Set the scheduler time slice of the calling thread and the threads it starts; 0 restores the default."""
        return

    def allowed_cores(self) -> set[int]:
        """Return the cores that this process may use; none if threads cannot be pinned."""
        return set()

    def current_core(self) -> int:
        """Return the core that runs the calling thread."""
        return 0

    def pin_thread(self, thread: int, cores: set[int]) -> None:
        """Restrict a thread, given by its native id, to some of the `allowed_cores`."""
        return

    def name_thread(self, name: str) -> None:
        """Name the calling thread and the threads it starts."""
        return

    def threads_named(self, name: str) -> list[int]:
        """Return the native ids of this process's threads that `name_thread` gave this name."""
        return []
