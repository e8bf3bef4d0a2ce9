"""What the steps of `elanus repair` are, and what they work with."""

from __future__ import annotations

import os
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from elanus.app.server.data_directory import META_NAME
from elanus.base.errors import FileBusyError
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Runtime
from elanus.meta.sqlite import open_sqlite
from elanus.meta.store import MetaStore
from elanus.objects.store import ObjectNotFoundError, ObjectStore


@dataclass(frozen=True)
class Workspace:
    """The store under repair. `saved` is the directory that receives whatever is replaced or given up.

    A data directory has a `directory`; a cluster has `shared_meta` instead.
    """

    runtime: Runtime
    objects: ObjectStore
    saved: Path
    print_line: Callable[[str], None]
    directory: str = ""
    shared_meta: MetaStore | None = None
    allow_data_loss: bool = False

    @asynccontextmanager
    async def metadata(self) -> AsyncIterator[MetaStore]:
        """Open the metadata store for writing."""
        if self.shared_meta is not None:
            yield self.shared_meta
            return
        meta = await open_sqlite(self.runtime, f"{self.directory}/{META_NAME}")
        try:
            yield meta
        finally:
            await meta.close()

    async def save(self, name: str, data: bytes) -> Path:
        """Write a file into `saved` and return its path."""
        await self.runtime.compute.run_io(lambda: self._target(name).write_bytes(data))
        return self.saved / name

    async def save_object(self, key: str) -> None:
        """Save a copy of an object, if it exists."""
        path = self.objects.local_path(key)
        with suppress(ObjectNotFoundError, FileNotFoundError):
            if path is None:
                await self.save(f"objects/{key}", await self.objects.get(key))
            else:
                await self.runtime.compute.run_io(
                    self._link, Path(path), str(Path("objects", key).with_name(Path(path).name))
                )

    async def remove_object(self, key: str) -> None:
        """Move an object into `saved`, if it exists."""
        await self.save_object(key)
        await self.objects.delete(key)

    async def remove_file(self, path: Path) -> None:
        """Move a file of the data directory into `saved`, if it exists."""
        with suppress(FileNotFoundError):
            await self.runtime.compute.run_io(self._link, path, str(path.relative_to(self.directory)))
            await self.runtime.compute.run_io(self._remove, path)

    def _remove(self, path: Path) -> None:
        """Remove a file durably. Raises FileBusyError if the removal is deferred, since this process will not stay."""
        self.runtime.files.remove(path.as_posix())
        if _native(path).exists():
            raise FileBusyError(f"{path} is in use by another program: close that, and repair again")
        self.runtime.files.sync_directory(path.parent.as_posix())

    def _link(self, source: Path, name: str) -> None:
        """Save a file without using space where the file system allows that. The first version saved is kept."""
        source = _native(source)
        source.stat()
        target = self._target(name)
        try:
            os.link(source, target)
        except FileExistsError:
            return
        except OSError:
            shutil.copyfile(source, target)
        self.runtime.files.sync_directory(SYSTEM.absolute_path(target.parent))

    def _target(self, name: str) -> Path:
        self.runtime.files.make_directory((self.saved / name).parent.as_posix())
        return _native(self.saved / name)


def _native(path: Path) -> Path:
    return Path(SYSTEM.native_path(str(path)))


@dataclass(frozen=True)
class Step:
    """One repair. `what` says what `run` does; `loss` what it gives up, and is empty if that is nothing."""

    what: str
    run: Callable[[Workspace], Awaitable[None]]
    loss: str = ""
