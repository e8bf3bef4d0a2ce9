"""Lists a bulk import's files once, with their versions, and divides them among its tasks.

Their owner may overwrite them at any time, and then the job must fail.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import Final

import msgspec

from elanus.base.limits import KIB, MIB
from elanus.model.errors import ImportFailedError
from elanus.model.imports import Groups, is_prefix
from elanus.objects.import_sources import ImportSources
from elanus.objects.store import FileVersion
from elanus.objects.transfers import TransferWindow
from elanus.rows.files import FileKind, find_kind
from elanus.rows.hive_partitions import parse_directories

LISTED_FILES_MAX: Final = 40_000
"""Below one prefix, with the hidden ones."""
LISTING_BYTES_MAX: Final = 448 * KIB
"""What a job's record has room for beside its request."""
TASK_FILES_MAX: Final = 64
TASK_BYTES_MAX: Final = 256 * MIB
"""The small files below a prefix share a task up to these limits, and so share segments."""
_TABLE_FORMATS: Final = {
    "Delta Lake": re.compile(r"(^|/)_delta_log/"),
    "Hudi": re.compile(r"(^|/)\.hoodie/"),
    "Iceberg": re.compile(r"(^|/)metadata/[^/]*\.metadata\.json"),
}


class ImportFile(msgspec.Struct, frozen=True, array_like=True):
    """`tag` is a checksum of the version's. The directories in the name from `prefix_length` on name columns."""

    name: str
    size_bytes: int
    tag: int
    prefix_length: int = 0

    @classmethod
    def of(cls, name: str, version: FileVersion, prefix_length: int = 0) -> ImportFile:
        return cls(name, version.size_bytes, zlib.crc32(version.tag.encode()), prefix_length)

    @property
    def directory_columns(self) -> dict[str, str | None]:
        return parse_directories(self.name[self.prefix_length :].split("/")[:-1]) if self.prefix_length else {}


Listing = list[list[ImportFile]]
"""The files of each task."""


def encode_listing(listing: Listing) -> bytes:
    """Raises ImportFailedError if it is too large."""
    encoded = zlib.compress(msgspec.msgpack.encode(listing))
    if len(encoded) > LISTING_BYTES_MAX:
        raise ImportFailedError(f"{sum(map(len, listing))} files are too many for one job: divide them among several")
    return encoded


def decode_listing(encoded: bytes) -> Listing:
    return msgspec.msgpack.decode(zlib.decompress(encoded), type=Listing)


async def list_files(sources: ImportSources, groups: Groups) -> Listing:
    """Resolve the names of a request. Raises ImportFailedError if one has no file."""
    names = [name for group in groups for name in group if not is_prefix(name)]
    files = dict(zip(names, await TransferWindow().map(partial(_find_file, sources), names), strict=True))
    listing: Listing = []
    for group in groups:
        if is_prefix(group[0]):
            listing += _divide(await _list_prefix(sources, group[0].rstrip("/") + "/"))
        else:
            listing.append([files[name] for name in group])
    return listing


async def check_unchanged(sources: ImportSources, files: Sequence[ImportFile]) -> None:
    """Raise ImportFailedError unless the files still have their versions."""
    versions = await TransferWindow().map(sources.read_version, [file.name for file in files])
    for file, version in zip(files, versions, strict=True):
        if version is None or ImportFile.of(file.name, version, file.prefix_length) != file:
            raise ImportFailedError(f"{file.name} changed while it was imported: start a new job once it is complete")


async def _find_file(sources: ImportSources, name: str) -> ImportFile:
    for spelling in sources.spellings(name):
        if (version := await sources.read_version(spelling)) is not None:
            return ImportFile.of(spelling, version)
    raise ImportFailedError(f"the object store has no file {name}{_describe_attempts(sources, name)}")


async def _list_prefix(sources: ImportSources, prefix: str) -> list[ImportFile]:
    for spelling in sources.spellings(prefix):
        versions = await sources.list_versions(spelling, LISTED_FILES_MAX)
        if len(versions) > LISTED_FILES_MAX:
            raise ImportFailedError(f"{prefix} has more than {LISTED_FILES_MAX} files: divide them among several jobs")
        if paths := _choose_data_files(sources, spelling, sorted(versions)):
            return [ImportFile.of(spelling + path, versions[path], len(spelling)) for path in paths]
    raise ImportFailedError(
        f"the object store has no file to import below {prefix}{_describe_attempts(sources, prefix)}"
    )


def _describe_attempts(sources: ImportSources, name: str) -> str:
    tried = [sources.describe(spelling) for spelling in sources.spellings(name)]
    return "" if tried == [name] else f" (tried {', '.join(tried)})"


def _choose_data_files(sources: ImportSources, prefix: str, paths: Sequence[str]) -> list[str]:
    """Return the paths with rows, without markers and notes. Raises ImportFailedError if rows could go unread."""
    for table_format, marker in _TABLE_FORMATS.items():
        if any(map(marker.search, paths)):
            raise ImportFailedError(
                f"{prefix} is a table of {table_format}, whose files also hold deleted and replaced rows: write its "
                "rows as plain Parquet, or name its current files"
            )
    chosen = []
    for path in paths:
        if _is_hidden(path):
            continue
        if find_kind(path) is not None:
            sources.check(prefix + path)
            chosen.append(path)
        elif any(map(find_kind, path.rpartition("/")[2].split(".")[1:])):
            raise ImportFailedError(f"{prefix}{path} is compressed or unfinished, and cannot be imported")
    if len(kinds := {str(find_kind(path)) for path in chosen}) > 1:
        raise ImportFailedError(f"{prefix} has files of several formats ({', '.join(sorted(kinds))}): separate them")
    return chosen


def _is_hidden(path: str) -> bool:
    """Engines keep their markers and unfinished output under such names."""
    return any(part.startswith(".") or (part.startswith("_") and "=" not in part) for part in path.split("/"))


def _divide(files: Sequence[ImportFile]) -> Iterator[list[ImportFile]]:
    """Yield the files of each task. The NumPy arrays of one directory are the columns of the same rows."""
    if find_kind(files[0].name) is FileKind.NUMPY:

        def directory_of(file: ImportFile) -> str:
            return file.name.rpartition("/")[0]

        yield from (list(group) for _, group in groupby(sorted(files, key=directory_of), directory_of))
        return
    task: list[ImportFile] = []
    size_bytes = 0
    for file in files:
        if task and (len(task) == TASK_FILES_MAX or size_bytes + file.size_bytes > TASK_BYTES_MAX):
            yield task
            task, size_bytes = [], 0
        task.append(file)
        size_bytes += file.size_bytes
    yield task
