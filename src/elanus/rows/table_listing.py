"""Decides which files of a directory hold a table's rows, for `elanus import` and for bulk imports.

It does no I/O. The caller lists the directory, reads what `heads_to_read` asks for, and calls `choose_files`. It also
lists the `LOG_DIRECTORIES` of each of the `enclosing_directories`, for `find_log`. Paths are relative, with '/'.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from enum import StrEnum
from typing import Final, NamedTuple

import msgspec

from elanus.base.limits import MIB

PARQUET: Final = "parquet"
"""The name of the one format that is known by its first bytes."""
PARQUET_HEAD_BYTES: Final = 5
COMMIT_BYTES_MAX: Final = 16 * MIB
LOG_DIRECTORIES: Final = ("_delta_log", ".hoodie", "metadata", "_spark_metadata", "_temporary")
"""What a table has beside its partitions if not all of its files count."""
LOG_ENTRIES_MAX: Final = 1000
"""Enough of the entries in one of these to recognize it."""
SUCCESS: Final = "_SUCCESS"
"""Marks a commit, so `find_log` needs it too."""

FindFormat = Callable[[str], str | None]
"""Returns the format that a file's name states, if the caller can read it."""


class Log(StrEnum):
    """What keeps the record of which files count."""

    DELTA = "Delta Lake"
    HIVE = "Hive with transactions"
    HUDI = "Hudi"
    ICEBERG = "Iceberg"
    STREAM = "stream"
    OPEN_RUN = "open run"
    OVERWRITE = "overwrite"


class Omission(StrEnum):
    """Why a file that holds no rows of the table is left out."""

    MARKER = "markers or checksums"
    HIDDEN = "hidden"
    EMPTY = "empty"
    DOCUMENT = "not data"


_LOGS: Final = {
    Log.DELTA: re.compile(r"(^|.*/)_delta_log/"),
    Log.HUDI: re.compile(r"(^|.*/)\.hoodie/"),
    Log.ICEBERG: re.compile(
        r"(^|.*/)metadata/((v\d+|\d+-[^/]*)(\.gz)?\.metadata\.json|snap-[^/]*\.avro|[^/]*-m\d+\.avro)"
    ),
    # Hive pads its write ids to seven digits. Without a leading 0 or its suffix, one may be a user's size or date.
    Log.HIVE: re.compile(
        r"(^|.*/)(base|(delete_)?delta_\d{7,})_(0\d{6}(_\d{4})?|\d{7}_\d{4}|\d{7,}(_\d{4})?_v\d{7,})/"
    ),
    Log.STREAM: re.compile(r"(^|.*/)_spark_metadata/"),
}
_STAGING: Final = re.compile(r"(^|.*?/)(_temporary|\.spark-staging-[^/=]*|__magic[^/=]*)/.")
"""Where Hadoop's and Spark's committers keep a run's output until its commit."""
_STARTED: Final = re.compile(r"(^|.*/)_started_(\d+)")
_COMMITTED: Final = re.compile(r"(^|.*/)_committed_\w+")
"""Databricks marks each run's start and commit in every directory that it writes."""
_MARKER: Final = re.compile(
    r"_?SUCCESS|_(common_)?metadata|_(started|committed)_\w+|\.DS_Store|Thumbs\.db|desktop\.ini|.*_\$folder\$"
    r"|(MD5|SHA\d*|CHECK)SUMS?(\.txt)?|.*\.(crc|crc32c?|md5|sha\d*)(sum)?|.*\.(csv|txt)\.metadata",
    re.IGNORECASE,
)
_DOCUMENT: Final = re.compile(
    r"README.*|(LICEN[CS]E|NOTICE|NOTES?|CHANGELOG|COPYING|AUTHORS|MANIFEST)(\.txt)?"
    r"|.*\.(md|cff|rst|html?|pdf|docx?|png|jpe?g|gif|svg|log|py|ipynb|sh|sql|ya?ml|toml|ini|cfg)",
    re.IGNORECASE,
)
_UNFINISHED: Final = re.compile(
    r".*(~|\.(te?mp|bak|old|orig|part|partial|inprogress|pending|_copying_|crdownload))", re.IGNORECASE
)
_CODECS: Final = frozenset({"snappy", "gz", "gzip", "zst", "zstd", "lz4", "br", "brotli"})


class LogRefusal(NamedTuple):
    """A sign that not all files count: the `path` of a file, and the `directory` ('' or ending in '/') it is about."""

    log: Log
    directory: str
    path: str

    def describe(self, location: str) -> str:
        """Return the cause and the way out. `location` is where the paths start, and ends in '/'."""
        table, path = location + self.directory, location + self.path
        if self.log is Log.OPEN_RUN:
            return (
                f"a run has started to write {table} and has not committed, so rows may be missing or repeated "
                f"({path}): wait for it, or remove what it has left behind, or name the files"
            )
        if self.log is Log.OVERWRITE:
            return f"{table} still has files that a later run has replaced ({path}): vacuum it, or name the files"
        if self.log is Log.STREAM:
            cause = "the output of a Spark stream, and only its log _spark_metadata says which files count"
        else:
            cause = f"a table of {self.log}, whose files also hold deleted and replaced rows"
        return f"{table} is {cause}: write its rows as plain Parquet, or name its current files"


class TableFiles(NamedTuple):
    """The `paths` of the `format` that has the most bytes. If there is a `refusal`, they must not be read.

    `other_formats` has the format of each file that could be read as another table. The `unreadable` files may hold
    rows too, and those `left_out` do not.
    """

    format: str
    paths: list[str]
    other_formats: dict[str, str]
    unreadable: list[str]
    left_out: dict[Omission, list[str]]
    refusal: LogRefusal | None


class _Commit(msgspec.Struct):
    removed: list[str] = []


def heads_to_read(sizes: Mapping[str, int], find_format: FindFormat) -> dict[str, int]:
    """Return the files whose first bytes `choose_files` needs, and how many."""
    lengths = {}
    for path, size_bytes in sizes.items():
        if size_bytes and _COMMITTED.fullmatch(path):
            lengths[path] = min(size_bytes, COMMIT_BYTES_MAX)
        elif not _find_omission(path, size_bytes, find_format) and _may_be_parquet(path, find_format):
            lengths[path] = PARQUET_HEAD_BYTES
    return lengths


def choose_files(sizes: Mapping[str, int], heads: Mapping[str, bytes], find_format: FindFormat) -> TableFiles:
    """Sort the entries of a listing, given with their sizes in bytes, and keep their order.

    Directories are ignored: entries that end in '/', and empty ones that have others below them.
    """
    parents = {path.rpartition("/")[0] for path in sizes}
    directories = {parent[: match.start()] for parent in parents for match in re.finditer("/|$", parent)}
    formats: dict[str, str] = {}
    format_bytes: Counter[str] = Counter()
    unreadable = []
    left_out: dict[Omission, list[str]] = {}
    for path, size_bytes in sizes.items():
        if path.endswith("/") or (not size_bytes and path in directories):
            continue
        if omission := _find_omission(path, size_bytes, find_format):
            left_out.setdefault(omission, []).append(path)
        elif file_format := PARQUET if is_parquet(heads.get(path, b"")) else find_format(_name_of(path)):
            formats[path] = file_format
            format_bytes[file_format] += size_bytes
        else:
            unreadable.append(path)
    chosen = max(format_bytes, key=format_bytes.__getitem__, default="")
    return TableFiles(
        format=chosen,
        paths=[path for path, file_format in formats.items() if file_format == chosen],
        other_formats={path: file_format for path, file_format in formats.items() if file_format != chosen},
        unreadable=unreadable,
        left_out=left_out,
        refusal=find_log(sizes) or _find_replaced_file(sizes, heads),
    )


def is_parquet(head: bytes) -> bool:
    """Return whether a file starts as Parquet does: with its magic and a Thrift header, which is not text."""
    return head.startswith(b"PAR1") and len(head) >= PARQUET_HEAD_BYTES and not chr(head[4]).isprintable()


def is_hidden(path: str) -> bool:
    """Engines keep their own files under such names. Those of partitions and NumPy columns are the user's."""
    return any(
        part.startswith(".") or (part.startswith("_") and "=" not in part and not part.lower().endswith(".npy"))
        for part in path.split("/")
    )


def may_hold_log(directory: str) -> bool:
    """Return whether `find_log` needs the entries of a hidden directory, which ends in '/'."""
    return find_log({f"{directory}entry": 1}) is not None


def enclosing_directories(directory: str) -> Iterator[str]:
    """Yield the directories above one, as long as it may be a partition of theirs or Iceberg's directory of files.

    All end in '/', or are empty.
    """
    while "=" in (name := _name_of(directory.removesuffix("/"))) or name == "data":
        directory = directory.removesuffix(f"{name}/")
        yield directory


def find_log(sizes: Mapping[str, int]) -> LogRefusal | None:
    """Return the first sign among these entries that only a log knows which files count."""
    for log, pattern in _LOGS.items():
        if match := next(filter(None, map(pattern.match, sizes)), None):
            return LogRefusal(log, match[1], match.string)
    for path, size_bytes in sizes.items():
        # A commit may leave the markers of empty directories behind.
        if (match := _STAGING.match(path)) and (size_bytes or match[1] + SUCCESS not in sizes):
            return LogRefusal(Log.OPEN_RUN, match[1], path)
        if (match := _STARTED.fullmatch(path)) and f"{match[1]}_committed_{match[2]}" not in sizes:
            return LogRefusal(Log.OPEN_RUN, match[1], path)
    return None


def find_enclosing_log(sizes: Mapping[str, int], directory: str, *, is_committed: bool) -> LogRefusal | None:
    """Like `find_log`, for the entries of a directory above this one, which `is_committed` if it has its own `SUCCESS`.

    A run that writes only other partitions does not concern one that an earlier run has committed.
    """
    refusal = find_log(sizes)
    if refusal is None or refusal.log is not Log.OPEN_RUN or not is_committed:
        return refusal
    partition = f"/{_name_of(directory.removesuffix('/'))}/"
    return refusal if any(partition in path for path in sizes) else None


def _find_replaced_file(paths: Collection[str], heads: Mapping[str, bytes]) -> LogRefusal | None:
    """Databricks removes an overwritten file from its commits at once, but from the directory only later."""
    for match in filter(None, map(_COMMITTED.fullmatch, heads)):
        try:
            removed = msgspec.json.decode(heads[match.string], type=_Commit).removed
        except msgspec.DecodeError:  # A marker that lists no files.
            continue
        if path := next((match[1] + name for name in removed if match[1] + name in paths), None):
            return LogRefusal(Log.OVERWRITE, match[1], path)
    return None


def _find_omission(path: str, size_bytes: int, find_format: FindFormat) -> Omission | None:
    name = _name_of(path)
    if _MARKER.fullmatch(name):
        return Omission.MARKER
    if is_hidden(path):
        return Omission.HIDDEN
    if not size_bytes:
        return Omission.EMPTY
    return Omission.DOCUMENT if _DOCUMENT.fullmatch(name) and not _names_format(name, find_format) else None


def _may_be_parquet(path: str, find_format: FindFormat) -> bool:
    """A copy or an unfinished upload, such as `a.parquet.1`, starts as Parquet does, and must not count as a part."""
    name = _name_of(path)
    if find_format(name) or _UNFINISHED.fullmatch(name):
        return False
    return name.rpartition(".")[2].lower() in _CODECS or not _names_format(name, find_format)


def _names_format(name: str, find_format: FindFormat) -> bool:
    """Return whether any of a name's extensions is that of a format."""
    return any(find_format(f"name.{extension}") for extension in name.split(".")[1:])


def _name_of(path: str) -> str:
    return path.rpartition("/")[2]
