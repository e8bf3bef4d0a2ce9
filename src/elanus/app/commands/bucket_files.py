"""Files in buckets, for `elanus import` and `elanus export`: s3://BUCKET/PATH, az://…, gs://….

Files are downloaded to a temporary directory, or written there and uploaded once complete, so table readers and writers
see only local files. Unlike in an `ObjectStore`, they may have any name, and an existing file is overwritten.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from shutil import rmtree
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any, Final

from elanus.app.config.object_store_urls import remote_location
from elanus.base.errors import ElanusError
from elanus.base.limits import MIB
from elanus.base.runtime.system import real_runtime
from elanus.objects.multipart import PART_BYTES, PARTS_AT_ONCE
from elanus.objects.remote import Location, connect_library

BUCKETS: Final = ("s3://", "az://", "gs://")
REQUEST_S: Final = 60.0
"""Timeout after which a request is retried."""
PARTS_MAX: Final = 9000
"""S3 allows 10,000 parts per file."""
_READ_BYTES: Final = 16 * MIB


def is_in_bucket(path: str) -> bool:
    """Return whether the path is a bucket URL."""
    return path.startswith(BUCKETS)


@contextmanager
def downloaded(paths: Sequence[str]) -> Iterator[Mapping[str, str]]:
    """Yield each file's local path, downloading those in buckets for the duration of the block. Raises ElanusError."""
    with TemporaryDirectory(prefix="elanus-", ignore_cleanup_errors=True) as directory:
        found = {path: path for path in paths}
        for number, path in enumerate(filter(is_in_bucket, found)):
            file = _BucketFile(path)
            os.mkdir(f"{directory}/{number}")
            found[path] = f"{directory}/{number}/{os.path.basename(file.name)}"
            file.bring(found[path])
        with _naming(found):
            yield found


@contextmanager
def uploaded(path: str) -> Iterator[str]:
    """Yield a local path to write to. For a bucket URL, upload the file if the block succeeds.

    If the upload fails, the local file is kept and ElanusError is raised.
    """
    if not is_in_bucket(path):
        yield path
        return
    file, directory = _BucketFile(path), mkdtemp(prefix="elanus-")
    written, stays = f"{directory}/{os.path.basename(file.name)}", False
    try:
        with _naming({path: written}):
            yield written
        try:
            file.send(written)
        except ElanusError as error:
            stays = True
            raise ElanusError(f"{error.message}; it is written to {written}") from None
    finally:
        if not stays:
            rmtree(directory)


@contextmanager
def _naming(locations: Mapping[str, str]) -> Iterator[None]:
    """Rewrite local paths in error messages to the names that the user gave."""
    try:
        yield
    except ElanusError as error:
        message = error.message
        for path, location in locations.items():
            message = message.replace(location, path)
        if message == error.message:
            raise
        raise ElanusError(message) from error


class _BucketFile:
    """Downloads or uploads one file through obstore."""

    def __init__(self, url: str) -> None:
        self._url = url
        scheme, _, rest = url.partition("://")
        bucket, _, self.name = rest.partition("/")
        if not os.path.basename(self.name):
            raise ElanusError(f"{url} names no file: {scheme}://BUCKET/PATH")
        with ThreadPoolExecutor(1) as thread:  # The caller's thread may run an event loop, as in a notebook.
            location = thread.submit(asyncio.run, _location(f"{scheme}://{bucket}")).result()
        self._library, self._store = connect_library(location, repeats_after_s=REQUEST_S)

    def bring(self, path: str) -> None:
        with self._translated_errors(), open(path, "wb") as file:
            found = self._library.head(self._store, self.name)
            for start in range(0, found["size"], _READ_BYTES):
                span = start, min(start + _READ_BYTES, found["size"])
                options: dict[str, Any] = {"range": span, "if_match": found["e_tag"]}
                file.write(self._library.get(self._store, self.name, options=options).bytes())

    def send(self, path: str) -> None:
        part_bytes = max(PART_BYTES, os.path.getsize(path) // PARTS_MAX + 1)
        with self._translated_errors():
            self._library.put(self._store, self.name, Path(path), chunk_size=part_bytes, max_concurrency=PARTS_AT_ONCE)

    @contextmanager
    def _translated_errors(self) -> Iterator[None]:
        """Convert obstore's exceptions to readable errors."""
        kinds = self._library.exceptions
        try:
            yield
        except FileNotFoundError:
            raise ElanusError(f"{self._url}: there is no such file, or no such bucket") from None
        except kinds.PreconditionError:
            raise ElanusError(f"{self._url} was replaced while it was read") from None
        except kinds.BaseError as error:
            raise ElanusError(f"{self._url}: {str(error).partition(chr(10))[0]}") from None


async def _location(url: str) -> Location:
    def fail(name: str, error: BaseException) -> None:
        raise error

    runtime = real_runtime(fail, cores=1)
    try:
        return await remote_location(runtime, url, os.environ)
    finally:
        runtime.close()
