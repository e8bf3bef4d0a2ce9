"""Lists a bulk import's files once, with their versions, and divides them among its tasks.

Their owner may overwrite them at any time, and then the job must fail.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate, groupby
from typing import Final, NamedTuple

import msgspec

from elanus.base.limits import KIB, MIB
from elanus.model.errors import ImportFailedError
from elanus.model.imports import Groups, is_prefix
from elanus.model.schema import CollectionSchema
from elanus.nodes.coordinator.context import CoordinatorContext
from elanus.objects import paths
from elanus.objects.import_sources import ImportSources
from elanus.objects.store import FileVersion, ObjectNotFoundError, ObjectStore
from elanus.objects.transfers import TransferWindow
from elanus.rows.files import FileKind, find_kind
from elanus.rows.hive_partitions import fillable_fields, find_text_columns, fit_to_fields, parse_directories
from elanus.rows.table_listing import (
    LOG_DIRECTORIES,
    LOG_ENTRIES_MAX,
    SUCCESS,
    Omission,
    TableFiles,
    choose_files,
    enclosing_directories,
    find_enclosing_log,
    heads_to_read,
)

LISTED_FILES_MAX: Final = 40_000
"""The data files below one prefix."""
LISTED_ENTRIES_MAX: Final = 5 * LISTED_FILES_MAX
"""With their checksums, and the markers of their runs and directories."""
LISTING_BYTES_MAX: Final = 448 * KIB
"""What a job's record has room for beside its request. A larger listing is spilled to the object store."""
SPILLED_BYTES_MAX: Final = 16 * MIB
SPILLED_DAYS: Final = 7
NOTE_BYTES_MAX: Final = 3 * KIB
"""For the names that are left out for one reason. Further ones are counted."""
TASK_FILES_MAX: Final = 64
TASK_BYTES_MAX: Final = 256 * MIB
"""The small files below a prefix share a task up to these limits, and so share segments."""
_TEXT_KINDS: Final = (FileKind.JSON, FileKind.JSON_LINES, FileKind.CSV)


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


class JobFiles(NamedTuple):
    """A job's files, and the names of those below its prefixes that hold no rows."""

    listing: Listing
    left_out: Mapping[Omission, list[str]]


def encode_listing(listing: Listing, bytes_max: int = LISTING_BYTES_MAX) -> bytes:
    """Raises ImportFailedError if it is too large."""
    encoded = zlib.compress(msgspec.msgpack.encode(listing))
    if len(encoded) > bytes_max:
        raise ImportFailedError(f"{sum(map(len, listing))} files are too many for one job: divide them among several")
    return encoded


def decode_listing(encoded: bytes) -> Listing:
    return msgspec.msgpack.decode(zlib.decompress(encoded), type=Listing)


async def store_listing(context: CoordinatorContext, listing: Listing) -> bytes:
    """Return what the job's record holds: the encoded listing, or the key under which it is spilled.

    Raises ImportFailedError if it is too large.
    """
    runtime = context.runtime
    encoded = encode_listing(listing, SPILLED_BYTES_MAX)
    if len(encoded) <= LISTING_BYTES_MAX:
        return encoded
    key = paths.spill(runtime.clock.now_ms() + SPILLED_DAYS * 24 * 3600 * 1000, runtime.random.token())
    await context.objects.put(key, encoded)
    return key.encode()


async def load_listing(objects: ObjectStore, stored: bytes) -> Listing:
    """Invert `store_listing`. Raises ImportFailedError if a spilled listing has expired."""
    if not stored.startswith(paths.SPILL_PREFIX.encode()):
        return decode_listing(stored)
    try:
        return decode_listing(await objects.get(stored.decode()))
    except ObjectNotFoundError:
        raise ImportFailedError(
            f"the list of the job's files is kept for {SPILLED_DAYS} days: start a new job"
        ) from None


async def find_job_files(sources: ImportSources, groups: Groups) -> JobFiles:
    """Resolve the names of a request. Raises ImportFailedError if one has no file, or if rows could go unread."""
    names = [name for group in groups for name in group if not is_prefix(name)]
    files = dict(zip(names, await TransferWindow().map(partial(_find_file, sources), names), strict=True))
    listing: Listing = []
    left_out: dict[Omission, list[str]] = {}
    for group in groups:
        if not is_prefix(group[0]):
            listing.append([files[name] for name in group])
            continue
        below = await _list_prefix(sources, group[0].rstrip("/") + "/")
        listing += below.listing
        for reason, names in below.left_out.items():
            left_out.setdefault(reason, []).extend(names)
    return JobFiles(listing, left_out)


def describe_omissions(files: JobFiles, schema: CollectionSchema) -> tuple[str, ...]:
    """Return the notes that name what a job leaves out."""
    notes = [f"left out, because they are {reason}: {_join_names(names)}" for reason, names in files.left_out.items()]
    columns = {name for task in files.listing for file in task for name in file.directory_columns}
    if homeless := sorted(name for name in columns if not _has_place(schema, name)):
        notes.append(f"left out, because the collection has no field for these directories: {_join_names(homeless)}")
    return tuple(notes)


def text_columns_of(listing: Listing) -> tuple[str, ...]:
    """Return `ImportTask.text_columns`, which all tasks of a job share."""
    return tuple(sorted(find_text_columns(file.directory_columns for files in listing for file in files)))


def directory_values(files: Sequence[ImportFile], schema: CollectionSchema) -> dict[str, dict[str, str | None]]:
    """Return `ImportTask.directory_columns`."""
    fillable = fillable_fields(schema)
    values = {}
    for file in files:
        if file.prefix_length:
            outer = parse_directories(file.name[: file.prefix_length].split("/"))
            inner = {name: text for name, text in file.directory_columns.items() if _has_place(schema, name)}
            values[file.name] = fit_to_fields(outer, inner, fillable)
    return values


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


async def _list_prefix(sources: ImportSources, prefix: str) -> JobFiles:
    for spelling in sources.spellings(prefix):
        versions = await sources.list_versions(spelling, LISTED_ENTRIES_MAX)
        if len(versions) > LISTED_ENTRIES_MAX:
            raise _too_many_files(prefix)
        if not versions:
            continue
        await _refuse_enclosing_logs(sources, spelling, is_committed=SUCCESS in versions)
        table = await _choose_files(sources, spelling, {path: versions[path].size_bytes for path in sorted(versions)})
        has_empty_parts = any(find_kind(path) in _TEXT_KINDS for path in table.left_out.get(Omission.EMPTY, ()))
        if table.paths or (has_empty_parts and SUCCESS in versions):
            files = [ImportFile.of(spelling + path, versions[path], len(spelling)) for path in table.paths]
            left_out = {reason: [spelling + path for path in names] for reason, names in table.left_out.items()}
            return JobFiles(list(_divide(files)) if files else [], left_out)
    raise ImportFailedError(
        f"the object store has no file to import below {prefix}{_describe_attempts(sources, prefix)}"
    )


async def _refuse_enclosing_logs(sources: ImportSources, prefix: str, *, is_committed: bool) -> None:
    """Raise ImportFailedError if the prefix is part of a table with a log, as far as the source shows that."""
    for directory in enclosing_directories(prefix):
        parent = directory or "/"
        if not sources.is_allowed(parent):
            return
        list_log = partial(sources.list_if_permitted, parent, count_max=LOG_ENTRIES_MAX)
        listings = await TransferWindow().map(list_log, LOG_DIRECTORIES)
        sizes = {path: version.size_bytes for versions in listings for path, version in versions.items()}
        if sizes and await sources.exists_if_permitted(directory + SUCCESS):
            sizes[SUCCESS] = 0
        if refusal := find_enclosing_log(sizes, prefix, is_committed=is_committed):
            raise ImportFailedError(refusal.describe(directory))


async def _choose_files(sources: ImportSources, prefix: str, sizes: Mapping[str, int]) -> TableFiles:
    """Sort the entries below a prefix. Raises ImportFailedError unless all that may hold rows form one table."""
    lengths = await sources.offload(heads_to_read, sizes, find_kind)

    async def read_head(path: str) -> bytes:
        return await sources.read_head(prefix + path, lengths[path])

    heads = dict(zip(lengths, await TransferWindow().map(read_head, list(lengths)), strict=True))
    return await sources.offload(_check_table, sources, prefix, sizes, heads)


def _check_table(
    sources: ImportSources, prefix: str, sizes: Mapping[str, int], heads: Mapping[str, bytes]
) -> TableFiles:
    table = choose_files(sizes, heads, find_kind)
    if table.refusal is not None:
        raise ImportFailedError(table.refusal.describe(prefix))
    if len(table.paths) > LISTED_FILES_MAX:
        raise _too_many_files(prefix)
    for path in table.paths:
        sources.check(prefix + path)
    if table.unreadable:
        raise ImportFailedError(
            f"{prefix} has files that may hold rows, but are compressed or unfinished, or of a format that cannot be "
            f"imported. Move them away, or name the files to import: {_join_names(table.unreadable)}"
        )
    if table.other_formats:
        formats = ", ".join(sorted({table.format, *table.other_formats.values()}))
        raise ImportFailedError(
            f"{prefix} has files of several formats ({formats}): separate them. "
            f"These are not {table.format}: {_join_names(list(table.other_formats))}"
        )
    return table


def _too_many_files(prefix: str) -> ImportFailedError:
    return ImportFailedError(f"{prefix} has more than {LISTED_FILES_MAX} files: divide them among several jobs")


def _has_place(schema: CollectionSchema, column: str) -> bool:
    return schema.dynamic is not None or schema.field(column) is not None


def _join_names(names: Sequence[str]) -> str:
    """Join as many names as fit into a note, and count the others."""
    ends = accumulate(len(name.encode()) + len(", ") for name in names)
    shown_count = max(1, sum(end <= NOTE_BYTES_MAX for end in ends))
    more = f" and {len(names) - shown_count:,} more" if len(names) > shown_count else ""
    return ", ".join(names[:shown_count]) + more


def _describe_attempts(sources: ImportSources, name: str) -> str:
    tried = [sources.describe(spelling) for spelling in sources.spellings(name)]
    return "" if tried == [name] else f" (tried {', '.join(tried)})"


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
