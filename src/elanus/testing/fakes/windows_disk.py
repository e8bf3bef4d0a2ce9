"""Windows's rules on a `ForgettingDisk`, at their strictest. Wine enforces only some of them.

- A file that is open or mapped can be renamed, but neither removed nor replaced.
- A virus scanner holds some newly written files for a while, and allows no renaming; of some it allows no reading.
- A lock is mandatory: a locked file cannot be read.
- Names that differ only in case are the same name.
- A name has at most 255 characters, and some characters and device names are reserved.
"""

from __future__ import annotations

import random
import re
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import numpy as np

from elanus.base.errors import FileBusyError, StorageError
from elanus.base.runtime.deferred_removal import DeferredRemovalFiles
from elanus.base.runtime.interfaces import AppendFile, ReadFile
from elanus.testing.fakes.disk import ForgettingDisk

NAME_LENGTH_MAX: Final = 255
PATH_LENGTH_MAX: Final = 32_767
"""The limit on the paths that `SYSTEM.native_path` returns."""
SCANNED_SHARE: Final = 0.3
EXCLUSIVE_SHARE: Final = 0.2
"""The share of scans during which the file cannot even be read."""
SCAN_CALLS_MAX: Final = 40
"""A scan lasts for up to this many calls to the disk, so that it needs no clock."""
CALLS_PER_SECOND: Final = 200
"""How many calls a pause stands for."""
_RESERVED: Final = re.compile(r'.*[<>:"\\|?*\x00-\x1f].*|.*[. ]|(con|prn|aux|nul|com\d|lpt\d)(\..*)?', re.I | re.S)


def as_on_windows(disk: ForgettingDisk, seed: int | str = 0) -> DeferredRemovalFiles:
    """Return the `Files` that a new process has on Windows. `seed` decides what the scanner holds."""
    rng = random.Random(f"{seed} tombstones")
    windows = WindowsDisk(disk, seed)
    return DeferredRemovalFiles(windows, lambda: f"{rng.getrandbits(64):016x}", windows.pause)


class _Writing:
    """An `AppendFile` that reports when it is closed."""

    def __init__(self, file: AppendFile, on_close: Callable[[], None]) -> None:
        self._file = file
        self._closed = weakref.finalize(self, on_close)

    def append(self, data: bytes | memoryview) -> None:
        self._file.append(data)

    def gather(self, parts: Sequence[bytes | memoryview]) -> None:
        self._file.gather(parts)

    def sync(self) -> None:
        self._file.sync()

    def close(self) -> None:
        self._file.close()
        self._closed()


class WindowsDisk:
    """One process's view of a disk under Windows. Unlike a `Files`, it raises FileBusyError."""

    def __init__(self, disk: ForgettingDisk, seed: int | str = 0, scanned_share: float = SCANNED_SHARE) -> None:
        self._disk = disk
        self._rng = random.Random(f"{seed} scanner")
        self._scanned_share = scanned_share
        self._calls = 0
        self._open_handles: Counter[object] = Counter()
        """The number of handles and mappings of each file's content, which hard links share."""
        self._scans: dict[object, tuple[int, bool]] = {}
        """The call at which a content's scan ends, and whether it bars reading."""
        self._locked: set[str] = set()
        self._spellings: dict[str, str] = {}
        self.refusals = 0

    def pause(self, seconds: float) -> None:
        """Let the scanner go on."""
        self._calls += round(seconds * CALLS_PER_SECOND)

    def scan(self, path: str, calls: int, *, bars_reading: bool = False) -> None:
        """Have the scanner hold a file during the next `calls` calls."""
        self._scans[self._disk.content(self._spelled(path))] = (self._calls + calls, bars_reading)

    # --- rules ------------------------------------------------------------------------------------------------------
    def _spelled(self, path: str) -> str:
        """Count a call, and return the path as the existing names spell it. Raises StorageError for an invalid one."""
        self._calls += 1
        spelled = ""
        for name in filter(None, path.split("/")):
            if len(name) > NAME_LENGTH_MAX or len(path) > PATH_LENGTH_MAX or _RESERVED.fullmatch(name):
                raise StorageError(f"{path} is not a valid path on Windows")
            spelled = f"{spelled}/{name}"
            known = self._spellings.setdefault(spelled.casefold(), spelled)
            if known != spelled and self._disk.exists(known):
                spelled = known
            self._spellings[spelled.casefold()] = spelled
        return spelled or "/"

    def _allow(self, action: str, path: str) -> str:
        """Return `_spelled(path)`. Raises FileBusyError if a holder bars the action: "read", "rename" or "remove"."""
        path = self._spelled(path)
        try:
            content = self._disk.content(path)
        except FileNotFoundError:
            return path
        ends, bars_reading = self._scans.get(content, (0, False))
        is_scanned = self._calls < ends and (bars_reading or action != "read")
        if (
            is_scanned
            or (action == "remove" and self._open_handles[content])
            or (action == "read" and path in self._locked)
        ):
            self.refusals += 1
            raise FileBusyError(f"cannot {action} {path}: it is in use")
        return path

    def _hold(self, path: str, *, is_scanned_after: bool = False) -> Callable[[], None]:
        """Count a handle or mapping of a file, and return the function that ends it."""
        content = self._disk.content(path)
        self._open_handles[content] += 1
        is_scanned = is_scanned_after and self._rng.random() < self._scanned_share
        calls, bars_reading = self._rng.randint(1, SCAN_CALLS_MAX), self._rng.random() < EXCLUSIVE_SHARE

        def release() -> None:
            self._open_handles[content] -= 1
            if is_scanned:
                self._scans[content] = (self._calls + calls, bars_reading)

        return release

    # --- files ------------------------------------------------------------------------------------------------------
    def create(self, path: str) -> AppendFile:
        path = self._spelled(path)
        return _Writing(self._disk.create(path), self._hold(path, is_scanned_after=True))

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        return self._disk.read(self._allow("read", path), offset, length)

    def open(self, path: str) -> ReadFile:
        path = self._allow("read", path)
        file = self._disk.open(path)
        weakref.finalize(file, self._hold(path))
        return file

    def map(self, path: str) -> memoryview:
        path = self._allow("read", path)
        mapping = np.frombuffer(self._disk.read(path), np.uint8)  # Every view keeps it alive.
        weakref.finalize(mapping, self._hold(path))
        return mapping.data

    def size(self, path: str) -> int:
        return self._disk.size(self._spelled(path))

    def exists(self, path: str) -> bool:
        return self._disk.exists(self._spelled(path))

    def link(self, source: str, target: str) -> None:
        self._disk.link(self._allow("read", source), self._spelled(target))

    def rename(self, source: str, target: str) -> None:
        self._disk.rename(self._allow("rename", source), self._allow("remove", target))

    def remove(self, path: str) -> None:
        self._disk.remove(self._allow("remove", path))

    def list(self, path: str) -> list[str]:
        return self._disk.list(self._spelled(path))

    def make_directory(self, path: str) -> None:
        self._disk.make_directory(self._spelled(path))

    def remove_directory(self, path: str) -> bool:
        return self._disk.remove_directory(self._spelled(path))

    def sync_directory(self, path: str) -> None:
        self._disk.sync_directory(self._spelled(path))

    @contextmanager
    def locked(self, path: str) -> Iterator[None]:
        path = self._spelled(path)
        self._locked.add(path)
        try:
            yield
        finally:
            self._locked.discard(path)

    def free_bytes(self, path: str) -> int:
        return self._disk.free_bytes(self._spelled(path))
