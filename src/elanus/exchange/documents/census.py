"""Counts the documents and the files of tables below a path, from which `elanus import` decides what it holds."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final, NamedTuple

from elanus.exchange.documents.listing import Listing, is_generated
from elanus.exchange.readers.file_readers import find_table_files
from elanus.exchange.readers.lancedb_chroma import stored_table
from elanus.rows.table_listing import PARQUET

_BOILERPLATE: Final = re.compile(
    r"(README|(UN)?LICEN[CS]E|COPYING|NOTICE|requirements(?=.*\.txt$))([-_.].*)?", re.IGNORECASE
)
_BUILD_NAMES: Final = frozenset({"build", "dist", "site", "public", "target", "coverage"})
"""Of ignored directories. Any other may be ignored because it holds data."""


class TableCount(NamedTuple):
    """The files that could be read as a table. One of Parquet, LanceDB or Chroma `is_certain` to be meant as one."""

    file_count: int
    is_certain: bool


def count_documents(listing: Listing) -> int:
    """Return the number of documents, without the READMEs, licences and requirements that also accompany a table."""
    return sum(not _BOILERPLATE.fullmatch(path.rpartition("/")[2]) for path in listing.paths)


def count_tables(listing: Listing, store: Path | None) -> TableCount:
    """Count the tables' files in the listing's directory, without those of dependencies, builds and the `store`."""
    if listing.is_single_file:
        return TableCount(0, False)
    if stored_table(str(listing.root)) is not None:
        return TableCount(1, True)

    def is_skipped(directory: Path) -> bool:
        is_ignored = f"{directory.relative_to(listing.root).as_posix()}/" in listing.skipped
        return is_generated(directory) or (is_ignored and directory.name in _BUILD_NAMES)

    table = find_table_files(str(listing.root), store, is_skipped)
    formats = {table.format, *table.other_formats.values()}
    return TableCount(len(table.paths) + len(table.other_formats), PARQUET in formats)
