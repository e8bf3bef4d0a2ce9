"""An in-memory `Files` that simulates power loss, torn writes, a full disk and I/O errors.

It passes the same suite as the real disk (`conformance.files`), and models the failures that code must handle:

- Appended bytes are durable only after `sync`. A power cut keeps an arbitrary prefix of the rest, and may zero any
  512-byte sector of that.
- An append may overwrite preallocated bytes. Before its `sync`, a power cut leaves each sector of it old or new.
- Directory changes (create, link, rename, remove) are durable only after `sync_directory`. A power cut keeps or loses
  each unsynced change independently.
- A failed sync loses its bytes permanently: readers see them until the power cut, and later syncs succeed.
- On a full disk, an append writes a prefix of its bytes.
- USB drives and network shares may not support hard links.

Every mutating call passes two fault points, before and after its effect, numbered from 0. A hook sees each and may
raise: StorageError or DiskFullError at "before" fails the call, and `PowerCut` at either turns the disk off. `crash`
then returns the disk that the next process finds.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final, NamedTuple

from elanus.base.errors import DiskFullError, NoHardLinksError, StorageError
from elanus.base.runtime.interfaces import ReadFile

SECTOR_BYTES: Final = 512
UNBOUNDED: Final = 1 << 60
SLOW_SYNC_S: Final = 0.0011
SLOW_SYNC_SHARE: Final = 0.1


class PowerCut(BaseException):
    """The machine lost power. Not an Exception, so that the code under test cannot catch it."""


class Point(NamedTuple):
    """A fault injection point."""

    number: int
    phase: str
    """Either "before" or "after" the effect."""
    verb: str
    path: str


Hook = Callable[[Point], None]


def erratic_timer(seed: int) -> Callable[[], float]:
    """Return a timer by which some syncs are slow, so that a file WAL alternates between the loop and its thread."""
    rng = random.Random(seed)
    return accumulate(iter(lambda: SLOW_SYNC_S * (rng.random() < SLOW_SYNC_SHARE), None)).__next__


@dataclass(slots=True, eq=False)
class _Content:
    """A file's visible bytes, its synced length, and the ranges lost by failed syncs."""

    data: bytearray = field(default_factory=bytearray)
    synced: int = 0
    lost: list[tuple[int, int]] = field(default_factory=list)
    ahead: int = 0
    """How many bytes at the end of `data` are preallocated, and not appended."""
    synced_ahead: bytes = b""
    """The durable bytes after the first `synced`, which appends may have overwritten since."""
    hole_bytes: int = 0
    """How many bytes of a sparse file take no space."""

    @property
    def end(self) -> int:
        """Where the next append starts."""
        return len(self.data) - self.ahead

    def after_power_loss(self, rng: random.Random) -> _Content:
        durable = self.synced + len(self.synced_ahead)
        retained = durable + rng.randint(0, len(self.data) - durable)
        data = bytearray(self.data[:retained])
        if rng.random() < 0.5:
            for sector in range(durable, retained, SECTOR_BYTES):
                if rng.random() < 0.3:
                    stop = min(retained, sector + SECTOR_BYTES)
                    data[sector:stop] = bytes(stop - sector)
        for sector in range(self.synced - self.synced % SECTOR_BYTES, min(self.end, durable), SECTOR_BYTES):
            start, stop = max(sector, self.synced), min(sector + SECTOR_BYTES, durable)
            if start < stop and rng.random() < 0.5:
                data[start:stop] = self.synced_ahead[start - self.synced : stop - self.synced]
        for start, stop in self.lost:
            data[start:stop] = bytes(max(0, min(stop, retained) - start))
        return _Content(data, len(data))


@dataclass(slots=True, eq=False)
class _Directory:
    """A directory's entries: as currently visible, and as of the last sync."""

    seen: dict[str, _Content] = field(default_factory=dict)
    durable: dict[str, _Content] = field(default_factory=dict)


def _split(path: str) -> tuple[str, str]:
    directory, _, name = path.rstrip("/").rpartition("/")
    return directory or "/", name


class _AppendFile:
    """An `AppendFile` on the in-memory disk."""

    __slots__ = ("_content", "_dead", "_disk", "_incarnation", "_path")

    def __init__(self, disk: ForgettingDisk, content: _Content, path: str) -> None:
        self._disk = disk
        self._content = content
        self._path = path
        self._dead = False
        self._incarnation = disk.incarnation

    def append(self, data: bytes | memoryview) -> None:
        with self._alive(), self._disk.call("append", self._path):
            self._disk.take(self._content, bytes(data))

    def gather(self, parts: Sequence[bytes | memoryview]) -> None:
        with self._alive(), self._disk.call("append", self._path):
            self._disk.take(self._content, b"".join(parts))

    def preallocate(self, filler: bytes) -> None:
        with self._alive(), self._disk.call("preallocate", self._path):
            end, self._content.ahead = self._content.end, 0
            try:
                self._disk.take(self._content, filler)
            finally:
                self._content.ahead = len(self._content.data) - end

    def sync(self) -> None:
        content, start = self._content, self._content.synced
        try:
            with self._alive(), self._disk.call("sync", self._path):
                content.synced, content.synced_ahead = content.end, bytes(content.data[content.end :])
        except StorageError, DiskFullError:
            if start < content.end != content.synced:
                content.lost.append((start, content.end))
                content.synced, content.synced_ahead = content.end, content.synced_ahead[content.end - start :]
            raise

    def close(self) -> None:
        self._dead = True

    @contextmanager
    def _alive(self) -> Iterator[None]:
        if self._dead or self._incarnation != self._disk.incarnation:
            raise StorageError(f"{self._path}: the handle is closed or has failed earlier")
        try:
            yield
        except BaseException:
            self._dead = True
            raise


class _SparseFile:
    """A `SparseFile` on the in-memory disk."""

    def __init__(self, disk: ForgettingDisk, content: _Content, path: str) -> None:
        self._disk = disk
        self._content = content
        self._path = path
        self.data = memoryview(content.data).toreadonly()

    def write_at(self, offset: int, data: bytes) -> None:
        with self._disk.call("append", self._path):
            if self._disk._free_bytes() < len(data):
                raise DiskFullError(f"no room on the disk for {len(data)} bytes")
            self._content.data[offset : offset + len(data)] = data
            self._content.hole_bytes -= len(data)


class _ReadFile:
    """An open file, which stays readable after it is renamed or removed."""

    def __init__(self, disk: ForgettingDisk, path: str) -> None:
        self._disk = disk
        self._path = path
        self._content = disk.content(path)
        self.chunk_count = 0

    def read_chunks(self, offsets: Sequence[int], into: Sequence[memoryview]) -> None:
        for offset, buffer in zip(offsets, into, strict=True):
            self._disk._powered()
            found = self._content.data[offset : offset + len(buffer)]
            if len(found) < len(buffer):
                raise StorageError(f"{self._path} ends before offset {offset + len(buffer)}")
            buffer[:] = found
        self.chunk_count += len(offsets)


class ForgettingDisk:
    """An in-memory `Files`. `hook` sees every fault point; `capacity_bytes` limits the visible files' total size."""

    def __init__(self, *, hook: Hook | None = None, capacity_bytes: int = UNBOUNDED, hard_links: bool = True) -> None:
        self.hook = hook
        self.capacity_bytes = capacity_bytes
        self.hard_links = hard_links
        self.incarnation = 0
        """The number of restarts. Handles from earlier incarnations are invalid."""
        self.points = 0
        """Fault points passed so far."""
        self.synced_points = 0
        """Fault points passed so far in `sync` and `sync_directory`."""
        self._directories: dict[str, _Directory] = {"/": _Directory()}
        self._off = False

    def crash(self, seed: int) -> ForgettingDisk:
        """Cut the power, and return the disk as the next process finds it. `seed` decides what survives."""
        self._off = True
        rng = random.Random(seed)
        found = ForgettingDisk(capacity_bytes=self.capacity_bytes, hard_links=self.hard_links)
        survivors: dict[_Content, _Content] = {}
        for path, directory in sorted(self._directories.items()):
            names = found._directories[path] = _Directory()
            for name in sorted(directory.seen.keys() | directory.durable.keys()):
                content = rng.choice((directory.seen.get(name), directory.durable.get(name)))
                if content is None:
                    continue
                if content not in survivors:
                    survivors[content] = content.after_power_loss(rng)
                names.seen[name] = names.durable[name] = survivors[content]
        return found

    def restart(self) -> None:
        """Simulate a process crash: unsynced bytes survive, but open handles become invalid."""
        self.incarnation += 1
        self._off = False

    def damage(self, path: str, offset: int, flip: int = 0xFF) -> None:
        """Simulate corruption by flipping bits of one stored byte."""
        self.content(path).data[offset] ^= flip

    def cut(self, path: str, size: int) -> None:
        """Simulate corruption by truncating a file."""
        content = self.content(path)
        del content.data[size:]
        content.synced, content.ahead, content.synced_ahead = min(content.synced, size), 0, b""

    def create(self, path: str) -> _AppendFile:
        with self.call("create", path):
            directory, name = self._directory_of(path)
            if name in directory.seen:
                raise FileExistsError(path)
            directory.seen[name] = _Content()
            return _AppendFile(self, directory.seen[name], path)

    def create_sparse(self, path: str, size_bytes: int) -> _SparseFile:
        content = self.create(path)._content
        content.data = bytearray(size_bytes)
        content.hole_bytes = size_bytes
        return _SparseFile(self, content, path)

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        self._powered()
        data = self.content(path).data
        return bytes(data[offset:] if length is None else data[offset : offset + length])

    def open(self, path: str) -> ReadFile:
        return _ReadFile(self, path)

    def map(self, path: str) -> memoryview:
        return memoryview(self.read(path))

    def size(self, path: str) -> int:
        self._powered()
        return len(self.content(path).data)

    def exists(self, path: str) -> bool:
        self._powered()
        directory, name = _split(path)
        return path in self._directories or (
            directory in self._directories and name in self._directories[directory].seen
        )

    def link(self, source: str, target: str) -> None:
        with self.call("link", target):
            if not self.hard_links:
                raise NoHardLinksError("this disk makes no hard links")
            content = self.content(source)
            directory, name = self._directory_of(target)
            if name in directory.seen:
                raise FileExistsError(target)
            directory.seen[name] = content

    def rename(self, source: str, target: str) -> None:
        with self.call("rename", target):
            content = self.content(source)
            directory, name = self._directory_of(target)
            directory.seen[name] = content
            from_directory, from_name = self._directory_of(source)
            if (from_directory, from_name) != (directory, name):
                del from_directory.seen[from_name]

    def remove(self, path: str) -> None:
        with self.call("remove", path):
            directory, name = _split(path)
            if directory in self._directories:
                self._directories[directory].seen.pop(name, None)

    def list(self, path: str) -> list[str]:
        self._powered()
        prefix = path.rstrip("/") + "/"
        inside = {other[len(prefix) :].split("/")[0] for other in self._directories if other.startswith(prefix)}
        names = self._directories[path].seen.keys() if path in self._directories else ()
        return sorted({*inside, *names} - {""})

    def make_directory(self, path: str) -> None:
        with self.call("make_directory", path):
            while path not in self._directories:
                self._directories[path] = _Directory()
                path = _split(path)[0]

    def remove_directory(self, path: str) -> bool:
        if path not in self._directories or self._directories[path].seen or self.list(path):
            return False
        with self.call("remove_directory", path):
            del self._directories[path]
        return True

    def sync_directory(self, path: str) -> None:
        with self.call("sync_directory", path):
            if path not in self._directories:
                raise FileNotFoundError(path)
            self._directories[path].durable = dict(self._directories[path].seen)

    @contextmanager
    def locked(self, path: str) -> Iterator[None]:
        """Do nothing, since only one thread uses this disk."""
        yield

    def free_bytes(self, path: str) -> int:
        self._powered()
        if not self.exists(path):
            raise FileNotFoundError(path)
        return self._free_bytes()

    @contextmanager
    def call(self, verb: str, path: str) -> Iterator[None]:
        """Pass the two fault points around a mutating call."""
        self._point("before", verb, path)
        yield
        self._point("after", verb, path)

    def take(self, content: _Content, data: bytes) -> None:
        """Append as much as fits. Raises DiskFullError if that is not everything."""
        free, start = self._free_bytes() + content.ahead, content.end
        taken = data[:free]
        content.data[start : start + len(taken)] = taken
        content.ahead = len(content.data) - start - len(taken)
        if free < len(data):
            raise DiskFullError(f"no room on the disk: {free} of {len(data)} bytes written")

    def _point(self, phase: str, verb: str, path: str) -> None:
        self._powered()
        number = self.points
        self.points += 1
        self.synced_points += verb.startswith("sync")
        if self.hook is not None:
            try:
                self.hook(Point(number, phase, verb, path))
            except PowerCut:
                self._off = True
                raise

    def _powered(self) -> None:
        if self._off:
            raise PowerCut

    def _directory_of(self, path: str) -> tuple[_Directory, str]:
        directory, name = _split(path)
        if directory not in self._directories:
            raise FileNotFoundError(path)
        return self._directories[directory], name

    def content(self, path: str) -> _Content:
        """Return a file's content. Raises FileNotFoundError."""
        directory, name = self._directory_of(path)
        if name not in directory.seen:
            raise FileNotFoundError(path)
        return directory.seen[name]

    def _free_bytes(self) -> int:
        """Return the free bytes. An unbounded disk skips summing its files."""
        if self.capacity_bytes >= UNBOUNDED:
            return UNBOUNDED
        contents = {id(one): one for directory in self._directories.values() for one in directory.seen.values()}
        return max(0, self.capacity_bytes - sum(len(one.data) - one.hole_bytes for one in contents.values()))
