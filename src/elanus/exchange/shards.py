"""Finds the files of a directory that together hold one table, as Spark, Hugging Face and DuckDB write them."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

from elanus.exchange.delimited import UnreadableError
from elanus.exchange.json_tables import list_names


class Shard(NamedTuple):
    """A file, and the columns that Hive-style directories (`year=2024/`) give all its rows."""

    path: str
    partition: dict[str, str | None]


def find_shards(directory: str, extensions: Sequence[str]) -> tuple[list[Shard], list[str]]:
    """Return the files of the format that has the most bytes, in natural order, and notes on the other files.

    Hidden files and markers such as `_SUCCESS` are ignored. Raises UnreadableError if no file has one of `extensions`.
    """
    root = Path(directory)
    files = [path.relative_to(root) for path in root.rglob("*") if path.is_file()]
    files = [file for file in files if not any(part.startswith((".", "_")) for part in file.parts)]
    files.sort(key=lambda file: [int(one) if one.isdecimal() else one for one in re.split(r"(\d+)", str(file))])
    sizes: Counter[str] = Counter()
    for file in files:
        sizes[_extension(file)] += (root / file).stat().st_size
    chosen = next((extension for extension, _ in sizes.most_common() if extension in extensions), None)
    if chosen is None:
        raise UnreadableError(f"the directory {directory} has no file that ends in {', '.join(extensions)}")
    tables = [file for file in files if _extension(file) == chosen]
    notes = [f"read as one table: {list_names([file.as_posix() for file in tables])}"]
    if others := [file.as_posix() for file in files if _extension(file) != chosen]:
        notes.append(f"left out, because they are not {chosen} files: {list_names(others)}")
    stems = {re.sub(r"\d+", "", file.stem) for file in tables}
    if chosen == ".npy" and len(stems) == len(tables) > 1 and all(len(file.parts) == 1 for file in tables):
        return [Shard(directory, {})], notes  # one file per column, as in Milvus's bulk import
    return [Shard(str(root / file), _partition(file)) for file in tables], notes


def _extension(file: Path) -> str:
    return os.path.splitext(file.name.lower().removesuffix(".gz"))[1]


def _partition(file: Path) -> dict[str, str | None]:
    pairs = (part.split("=", 1) for part in file.parts[:-1] if "=" in part)
    return {unquote(name): None if value == "__HIVE_DEFAULT_PARTITION__" else unquote(value) for name, value in pairs}
