"""Decides whether `elanus import` reads its paths as documents or as a table, and says why."""

from __future__ import annotations

import argparse
import os
from collections.abc import Sequence
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

from elanus.app.commands.connection import Connection
from elanus.app.embedded_link import store_directory
from elanus.base.counts import count_of
from elanus.base.platform import SYSTEM
from elanus.exchange.documents.census import count_documents, count_tables
from elanus.exchange.documents.extraction import EXTENSIONS
from elanus.exchange.documents.listing import Listing, scan_documents
from elanus.exchange.readers.file_readers import is_table_directory
from elanus.exchange.schema.column_names import collection_name
from elanus.exchange.tables.target import ImportTarget
from elanus.model.passages import has_passages
from elanus.model.schema import CollectionSchema

_TABLE_OPTIONS: Final = (
    *("table", "schema", "embed", "words", "metric", "skip_bad", "separator", "decimal", "dates", "shards"),
    *("keep_keys", "sheet", "header", "key", "delete_others"),
)
_DOCUMENT_OPTIONS: Final = ("documents", "include", "exclude", "moved_from")
_NEVER_TABLES: Final = (".pdf", ".html", ".htm", ".xhtml")
_PLAIN_TEXT: Final = (".txt", ".text")
"""Many tables have these extensions, so a single file with one says nothing about its kind."""


class ImportJob:
    """The paths and the collection of one import. Each is looked at once, and only on demand.

    Connecting creates a data directory, so a new one waits until there is something to write.
    """

    def __init__(self, args: argparse.Namespace) -> None:
        self.args = args
        self.collection: str = args.into or collection_name([str(Path(args.files[0]).absolute())])
        self.local_store = None
        if not Connection(args.to).is_server:
            self.local_store = Path(SYSTEM.canonical_path(store_directory(args.to)))
        self._stack = ExitStack()
        self._targets: dict[str, ImportTarget] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *details: Any) -> None:
        self._stack.__exit__(*details)

    @cached_property
    def client(self) -> Any:
        """The client of `--to`."""
        return self._stack.enter_context(Connection.from_args(self.args, self.args.to).client(self.args.database))

    def open_target(self, collection: str) -> ImportTarget:
        """Return a collection of `--to`."""
        if collection not in self._targets:
            row_security = {"rls_principal": self.args.principal, "skip_rls": self.args.skip_rls}
            self._targets[collection] = ImportTarget(lambda: self.client, collection, row_security, self.local_store)
        return self._targets[collection]

    @property
    def schema(self) -> CollectionSchema | None:
        """The collection's schema before the import, or None if it is new."""
        return self.open_target(self.collection).schema

    @cached_property
    def table_collection(self) -> str | None:
        """The existing collection that a table at these paths goes into, unless it holds passages."""
        name: str = self.args.into or collection_name(self.args.files)
        schema = self.open_target(name).schema
        return None if schema is None or has_passages(schema) else name

    @cached_property
    def listings(self) -> dict[str, Listing]:
        """The documents at each path."""
        exclude = getattr(self.args, "exclude", None) or ()
        return {path: scan_documents(path, self.local_store, exclude, self._include(path)) for path in self.args.files}

    def _include(self, path: str) -> Sequence[str]:
        """Return the patterns of the other files to read at a path. With `--documents`, a named file is always read."""
        if getattr(self.args, "documents", False) and os.path.isfile(path):
            return ("*",)
        return getattr(self.args, "include", None) or ()


class KindChoice(NamedTuple):
    """`note` says why, and how to choose the other kind. It is empty if there was no choice."""

    is_documents: bool
    note: str = ""


def find_table_option(args: argparse.Namespace) -> str | None:
    """Return the first option that is given and applies only to tables."""
    if args.keep_keys is False:
        return "--new-keys"
    return next((f"--{name.replace('_', '-')}" for name in _TABLE_OPTIONS if getattr(args, name)), None)


def choose_kind(job: ImportJob) -> KindChoice:
    """Decide by an option, else by the existing collection, else by a Parquet file, else by the number of files."""
    args = job.args
    if any(getattr(args, name) for name in _DOCUMENT_OPTIONS) or args.folder is not None:
        return KindChoice(True)
    if args.table or not all(map(_may_hold_documents, args.files)):
        return KindChoice(False)
    if all(os.path.isfile(path) and path.lower().endswith(_NEVER_TABLES) for path in args.files):
        return KindChoice(True)
    listings = job.listings.values()
    if not any(listing.paths for listing in listings):
        return KindChoice(not any(is_table_directory(path, job.local_store) for path in args.files))
    return _weigh_kinds(job)


def _weigh_kinds(job: ImportJob) -> KindChoice:
    """Decide for paths that have documents."""
    listings = job.listings.values()
    option = find_table_option(job.args)
    document_count = sum(map(count_documents, listings))
    holds_passages = not option and job.schema is not None and has_passages(job.schema)
    if holds_passages and not any(listing.other_extensions for listing in listings):
        return KindChoice(True)
    tables = [count_tables(listing, job.local_store) for listing in listings]
    table_count = sum(table.file_count for table in tables)
    is_certain = any(table.is_certain for table in tables)
    if not table_count and not all(listing.is_single_file for listing in listings):
        # Only someone who asks for a table means the files of a build or a dependency.
        has_skipped_table = any(is_table_directory(path, job.local_store) for path in job.args.files)
        if not (has_skipped_table and (option or job.table_collection)):
            return KindChoice(True)
    if option:
        return _explain(job, False, f"{option} is for tables")
    if holds_passages and (document_count or not table_count):  # An export of passages may have a README.
        return _explain(job, True, f"{job.collection} holds passages")
    if is_certain:
        return _explain(job, False, "it has files of Parquet, LanceDB or Chroma")
    if job.table_collection:
        return _explain(job, False, f"{job.table_collection} exists and holds no passages")
    if not table_count:
        is_plain_text = all(path.lower().endswith(_PLAIN_TEXT) for path in job.args.files)
        return _explain(job, not is_plain_text, "of the extension")
    counts = f"{count_of(table_count, 'table file')} and {count_of(document_count, 'document')}"
    return _explain(job, document_count > table_count, f"it has {counts} besides READMEs and licences")


def _may_hold_documents(path: str) -> bool:
    if "://" in path:
        return False
    return os.path.isdir(path) or (os.path.exists(path) and path.lower().endswith(EXTENSIONS))


def _explain(job: ImportJob, is_documents: bool, reason: str) -> KindChoice:
    first, *others = job.args.files
    subject = f"{first}, with the other paths," if others else first
    if is_documents:
        return KindChoice(True, f"{subject} is read as documents, because {reason}. For a table, pass --table.")
    documents = count_of(sum(len(listing.paths) for listing in job.listings.values()), "document")
    advice = f"To import its {documents} instead, pass --documents."
    return KindChoice(False, f"{subject} is read as a table, because {reason}. {advice}")
