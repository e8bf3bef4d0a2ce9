"""How earlier releases asked whether a path holds documents, and which other directory a collection has."""

from __future__ import annotations

import argparse
import os
from collections.abc import Sequence
from pathlib import Path

from elanus.app.commands.import_kind import ImportJob, choose_kind
from elanus.app.commands.terminal import escape_controls, print_note
from elanus.exchange.documents.sync import PassageStore
from elanus.exchange.readers.file_readers import is_table_directory


def holds_documents(location: str, store: Path | None) -> bool:
    """Return whether a path cannot be a table."""
    if not os.path.isdir(location):
        return location.lower().endswith((".pdf", ".html", ".htm", ".xhtml"))
    return not is_table_directory(location, store)


def wants_documents(args: argparse.Namespace) -> bool:
    """Return whether the paths of `elanus import` are read as documents."""
    with ImportJob(args) as job:
        return choose_kind(job).is_documents


def note_documents_left_out(args: argparse.Namespace) -> None:
    """Name `--documents` if a path that is read as a table has documents."""
    with ImportJob(args) as job:
        is_documents, note = choose_kind(job)
    if note and not is_documents:
        print_note(escape_controls(note))


def find_other_folder(self: PassageStore, folders: Sequence[str]) -> str | None:
    """Return a directory besides these from which the collection has passages."""
    return min(self.list_directories().difference(folders), default=None)
