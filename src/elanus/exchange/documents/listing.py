"""Lists the documents of a directory, and decides whether `elanus import` reads a path as documents or as a table."""

from __future__ import annotations

import os
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from elanus.exchange.delimited import UnreadableError
from elanus.exchange.documents.extraction import EXTENSIONS
from elanus.exchange.file_readers import is_table_directory

_NEVER_TABLES: Final = (".pdf", ".html", ".htm", ".xhtml")


@dataclass
class Listing:
    """The documents below `root`. Paths are relative to it, with forward slashes."""

    root: Path
    is_single_file: bool = False
    """The user named one file, so the listing says nothing about the others in `root`."""
    paths: list[str] = field(default_factory=list)
    unreadable_directories: dict[str, str] = field(default_factory=dict)
    """The reason for each."""
    other_extensions: Counter[str] = field(default_factory=Counter)


def holds_documents(location: str, store: Path | None) -> bool:
    """Return whether a path is read as documents without being asked to: only if it cannot be a table."""
    if not os.path.isdir(location):
        return location.lower().endswith(_NEVER_TABLES)
    return not is_table_directory(location, store)


def list_documents(location: str, store: Path | None) -> Listing:
    """List a directory, without hidden files and the data directory `store`, or a single file.

    Links are followed, and each directory is read once. Raises UnreadableError if there is no document.
    """
    path = Path(location)
    if not path.exists():
        raise UnreadableError(f"{location}: there is no such file or directory")
    if path.is_dir():
        listing = _walk(path.resolve(), store)
    else:
        listing = Listing(path.parent.resolve(), is_single_file=True)
        _add_file(listing, Path(path.name))
    if not listing.paths:
        raise UnreadableError(f"{location} has no documents ({', '.join(EXTENSIONS)}), so nothing was changed")
    return listing


def _walk(root: Path, store: Path | None) -> Listing:
    listing = Listing(root)
    visited = {store}
    # Links come last, so that a directory is listed under its own name.
    pending, links = [Path()], list[Path]()
    while pending or links:
        directory = pending.pop() if pending else links.pop()
        target = (root / directory).resolve()
        if target in visited or target in root.parents:
            continue
        visited.add(target)
        try:
            with os.scandir(target) as scan:
                entries = sorted((entry for entry in scan if not entry.name.startswith(".")), key=lambda e: e.name)
        except OSError as error:
            if target == root:
                raise
            listing.unreadable_directories[directory.as_posix()] = str(error.strerror)
            continue
        for entry in entries:
            relative = directory / entry.name
            if os.path.isdir(entry):
                (links if entry.is_symlink() else pending).append(relative)
            elif not os.path.exists(entry) and relative.suffix.lower() not in EXTENSIONS:
                listing.unreadable_directories[relative.as_posix()] = "it is a broken link"  # perhaps not mounted
            else:
                _add_file(listing, relative)
    listing.paths.sort()
    return listing


def _add_file(listing: Listing, relative: Path) -> None:
    extension = relative.suffix.lower()
    if extension in EXTENSIONS:
        listing.paths.append(relative.as_posix())
    else:
        listing.other_extensions[extension or relative.name] += 1
