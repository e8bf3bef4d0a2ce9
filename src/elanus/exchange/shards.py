"""Finds the files of a directory that together hold one table, as Spark, Hugging Face and DuckDB write them."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import pyarrow as pa

from elanus.exchange.array_files import npy_shape
from elanus.exchange.delimited import UnreadableError
from elanus.exchange.json_tables import list_names
from elanus.exchange.table_formats import refuse_table_format
from elanus.rows.hive_partitions import INTEGER, parse_directories

_MARKER: Final = re.compile(r"_SUCCESS|_(common_)?metadata|\..*\.crc|\.DS_Store")
"""Files that are known to hold no rows."""


class Shard(NamedTuple):
    """A file or a directory of NPY columns, and the values in its Hive-style path (`year=2024/`)."""

    path: str
    partition: dict[str, str | None]


def find_shards(directory: str, extensions: Sequence[str]) -> tuple[list[Shard], list[str]]:
    """Return the files of the format that has the most bytes, in natural order, and notes on the other files.

    Raises UnreadableError if no file has one of `extensions` or they belong to a table format, and OSError if a
    subdirectory cannot be read.
    """
    root = Path(directory)
    ancestor = root.resolve()
    while "=" in ancestor.name or ancestor.name == "data":  # a partition, or Iceberg's directory of files
        ancestor = ancestor.parent
        refuse_table_format(ancestor)
    files, skipped = _list_files(root)
    files.sort(key=lambda file: [int(one) if one.isdecimal() else one for one in re.split(r"(\d+)", str(file))])
    sizes: Counter[str] = Counter()
    for file in files:
        sizes[_extension(file)] += (root / file).stat().st_size
    chosen = next((extension for extension, _ in sizes.most_common() if extension in extensions), None)
    if chosen is None:
        raise UnreadableError(f"the directory {directory} has no file that ends in {', '.join(extensions)}")
    tables = [file for file in files if _extension(file) == chosen]
    notes = [f"read as one table: {list_names([file.as_posix() for file in tables])}"]
    skipped[f"not {chosen} files"] = [file.as_posix() for file in files if _extension(file) != chosen]
    notes += [f"left out, because they are {reason}: {list_names(names)}" for reason, names in skipped.items() if names]
    siblings: dict[Path, list[Path]] = {}
    for file in tables:
        siblings.setdefault(file.parent, []).append(root / file)
    if chosen == ".npy" and all(map(_are_columns, siblings.values())):
        return [Shard(str(root / parent), parse_directories(parent.parts)) for parent in siblings], notes
    return [Shard(str(root / file), parse_directories(file.parent.parts)) for file in tables], notes


def has_shards(directory: str, extensions: Sequence[str], excluded: Path | None) -> bool:
    """Return whether a file that is not below `excluded` has one of `extensions`.

    Raises UnreadableError for a table format.
    """
    files, _ = _list_files(Path(directory), excluded, skips_unreadable=True)
    return any(_extension(file) in extensions for file in files)


def _list_files(
    root: Path, excluded: Path | None = None, *, skips_unreadable: bool = False
) -> tuple[list[Path], dict[str, list[str]]]:
    """Return the files below `root`, also through links, and the names of all other entries by why they are skipped."""
    files: list[Path] = []
    skipped: dict[str, list[str]] = {}
    visited = {root.resolve(), excluded or root.resolve()}
    pending = [root]
    for directory in pending:
        if skips_unreadable and not os.access(directory, os.R_OK | os.X_OK):
            continue
        refuse_table_format(directory)
        for path in sorted(directory.iterdir(), key=lambda path: (path.is_symlink(), path)):
            if _MARKER.fullmatch(path.name):
                continue
            relative = path.relative_to(root)
            if reason := _reason_to_skip(path, visited):
                skipped.setdefault(reason, []).append(relative.as_posix())
                continue
            visited.add(path.resolve())
            if path.is_dir():
                pending.append(path)
            else:
                files.append(relative)
    return files, skipped


def _reason_to_skip(path: Path, visited: set[Path]) -> str:
    names_column = "=" in path.name or path.suffix.lower() == ".npy"
    if path.name.startswith(".") or (path.name.startswith("_") and not names_column):
        return "hidden"
    if not path.is_dir() and not path.is_file():
        return "broken links or special files"
    if path.resolve() in visited:
        return "read under another name"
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
    types: dict[str, pa.DataType] = {}
    for shard in shards:
        for name, value in shard.partition.items():
            types.setdefault(name, pa.int64())
            if value is not None and not INTEGER.fullmatch(value):
                types[name] = pa.large_string()
    return types


def _extension(file: Path) -> str:
    return os.path.splitext(file.name.lower().removesuffix(".gz"))[1]
