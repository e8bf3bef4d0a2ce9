"""Lists a local directory whose files together hold one table. `rows.table_listing` decides which of them count."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import pyarrow as pa

from elanus.exchange.errors import UnreadableError
from elanus.exchange.notes import Note, NoteKind
from elanus.exchange.readers.array_files import npy_shape
from elanus.exchange.readers.json_tables import list_names
from elanus.exchange.readers.table_formats import describe_refusal, refuse_table_format
from elanus.rows.hive_partitions import find_text_columns, parse_directories
from elanus.rows.table_listing import (
    PARQUET,
    Omission,
    TableFiles,
    choose_files,
    enclosing_directories,
    heads_to_read,
    is_hidden,
    may_hold_log,
)

_BROKEN: Final = "broken links or special files"
_REPEATED: Final = "read under another name"


class Shard(NamedTuple):
    """A file or a directory of NPY columns, and the values in its Hive-style path (`year=2024/`)."""

    path: str
    partition: dict[str, str | None]


def find_shards(directory: str, extensions: Sequence[str]) -> tuple[list[Shard], list[str]]:
    """Return the files of the format that has the most bytes, in natural order, and notes on the other files.

    Raises UnreadableError if no file is Parquet or has one of `extensions`, or if only a log knows which of them count,
    and OSError if a subdirectory cannot be read.
    """
    root = Path(directory)
    for ancestor in enclosing_directories(f"{root.resolve().as_posix()}/"):
        refuse_table_format(Path(ancestor), root.resolve())
    sizes, skipped = _list_files(root)
    table = _choose(root, sizes, extensions)
    if table.refusal is not None:
        raise UnreadableError(describe_refusal(root, table.refusal))
    if not table.paths:
        raise UnreadableError(
            f"the directory {directory} has no file that ends in {', '.join(extensions)} and is not empty"
        )
    skipped |= {reason: table.left_out.get(reason, []) for reason in (Omission.HIDDEN, Omission.EMPTY)}
    others = [*table.other_formats, *table.unreadable, *table.left_out.get(Omission.DOCUMENT, ())]
    skipped[f"not .{table.format} files"] = sorted(others)

    def may_be_table(path: str) -> bool:
        name = path.rpartition("/")[2]
        return path in table.other_formats or path in table.unreadable or bool(_find_format(extensions, name))

    notes = [f"read as one table: {list_names(table.paths)}"]
    for reason, names in skipped.items():
        may_hold_rows = reason == _BROKEN or (reason != _REPEATED and any(map(may_be_table, names)))
        kind = NoteKind.SKIPPED_TABLES if may_hold_rows else NoteKind.WARNING
        if names:
            notes.append(Note(f"left out, because they are {reason}: {list_names(names)}", kind=kind))
    files = list(map(Path, table.paths))
    siblings: dict[Path, list[Path]] = {}
    for file in files:
        siblings.setdefault(file.parent, []).append(root / file)
    if table.format == "npy" and all(map(_are_columns, siblings.values())):
        return [Shard(str(root / parent), parse_directories(parent.parts)) for parent in siblings], notes
    return [Shard(str(root / file), parse_directories(file.parent.parts)) for file in files], notes


def has_shards(directory: str, extensions: Sequence[str], excluded: Path | None) -> bool:
    """Return whether a file that is not below `excluded` is Parquet or has one of `extensions`."""
    return bool(survey_shards(directory, extensions, excluded, lambda _: False).paths)


def survey_shards(
    directory: str, extensions: Sequence[str], excluded: Path | None, is_skipped: Callable[[Path], bool]
) -> TableFiles:
    """Sort the files of a directory, without those below `excluded` and in directories that are skipped."""
    root = Path(directory)

    def is_read(path: Path) -> bool:
        return os.access(path, os.R_OK | os.X_OK) and (path == root or not is_skipped(path))

    sizes, _ = _list_files(root, excluded, is_read)
    return _choose(root, sizes, extensions)


def _choose(root: Path, sizes: dict[str, int], extensions: Sequence[str]) -> TableFiles:
    find_format = partial(_find_format, extensions)
    heads = {}
    for path, length in heads_to_read(sizes, find_format).items():
        if os.access(root / path, os.R_OK):
            with open(root / path, "rb") as file:
                heads[path] = file.read(length)
    return choose_files(sizes, heads, find_format)


def _find_format(extensions: Sequence[str], name: str) -> str | None:
    stem = name.lower().removesuffix(".gz")
    extension = os.path.splitext(stem)[1]
    if extension not in extensions:
        return None
    return PARQUET if extension == ".pq" else extension.removeprefix(".")


def _list_files(
    root: Path, excluded: Path | None = None, is_read: Callable[[Path], bool] = lambda _: True
) -> tuple[dict[str, int], dict[str, list[str]]]:
    """Return the sizes of the entries below `root` in natural order, and the entries that are skipped, by why.

    Links are followed. A directory's name ends in '/'.
    """
    sizes: dict[str, int] = {}
    skipped: dict[str, list[str]] = {}
    visited = {root.resolve(), excluded or root.resolve()}
    pending = [root]
    for directory in pending:
        if not is_read(directory):
            continue
        for path in sorted(directory.iterdir(), key=lambda path: (path.is_symlink(), path)):
            relative = path.relative_to(root).as_posix()
            if reason := _reason_to_skip(path, relative, visited):
                skipped.setdefault(reason, []).append(relative)
                continue
            if not is_hidden(relative):  # A link may be the only name under which a hidden file counts.
                visited.add(path.resolve())
            if path.is_dir():
                pending.append(path)
                sizes[f"{relative}/"] = 0
            else:
                sizes[relative] = path.stat().st_size
    order = sorted(
        sizes, key=lambda path: [int(part) if part.isdecimal() else part for part in re.split(r"(\d+)", path)]
    )
    return {path: sizes[path] for path in order}, skipped


def _reason_to_skip(path: Path, relative: str, visited: set[Path]) -> str:
    if is_hidden(relative) and path.is_dir() and (path.is_symlink() or not may_hold_log(f"{relative}/")):
        return "hidden directories"
    if not path.is_dir() and not path.is_file():
        return _BROKEN
    if path.resolve() in visited:
        return _REPEATED
    if path.is_symlink() and path.resolve() in path.parent.resolve().parents:
        return "links to a directory above them"
    return ""


def _are_columns(files: Sequence[Path]) -> bool:
    """Return whether NPY files are the columns of a table, as in Milvus's bulk import, and not shards of a matrix."""
    stems = Counter(re.sub(r"\d+", "", file.stem) for file in files)
    if len(stems) == len(files):
        return len(files) > 1
    if len(stems) > 1 and min(stems.values()) > 1:
        return False  # Every name is numbered, so the numbers are those of shards.
    shapes = set(map(npy_shape, files))
    row_counts = {shape[:1] for shape in shapes}
    return len(row_counts) == 1 and len(shapes) > 1


def partition_types(shards: Sequence[Shard]) -> dict[str, pa.DataType]:
    """Return each partition column's type: an integer if all its values are, without leading zeros, or else text."""
    texts = find_text_columns(shard.partition for shard in shards)
    return {name: pa.large_string() if name in texts else pa.int64() for shard in shards for name in shard.partition}
