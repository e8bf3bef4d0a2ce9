"""Compares documents with the passages that a collection has from their directory, and writes the difference.

A passage's key is a hash of its directory, path, text and occurrence, so a stored key needs no new embedding. The
changes wait in temporary files until they are confirmed, which keeps memory independent of their number.
"""

from __future__ import annotations

import hashlib
import json
import os
import random
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final, Self

import msgspec

from elanus.base.errors import ElanusError
from elanus.exchange.delimited import UnreadableError
from elanus.exchange.documents.extraction import Document, read_document
from elanus.exchange.documents.listing import Listing
from elanus.exchange.documents.passages import Passage, split_section
from elanus.exchange.documents.token_budget import TokenBudget
from elanus.exchange.proposal import FieldProposal
from elanus.exchange.reading import read
from elanus.model.schema import CollectionSchema, FunctionSchema
from elanus.model.types import FunctionType

TEXT: Final = "text"
_KEY_BYTES: Final = 16
FIELDS: Final = {
    "id": FieldProposal("VARCHAR", key=True, max_length=2 * _KEY_BYTES),
    "folder": FieldProposal("VARCHAR"),
    "path": FieldProposal("VARCHAR"),
    "page": FieldProposal("INT32", nullable=True),
    "line": FieldProposal("INT32", nullable=True),
    "heading": FieldProposal("VARCHAR"),
    TEXT: FieldProposal("VARCHAR"),
}
SAMPLE_PASSAGES: Final = 500
_FILES_PER_LOOKUP: Final = 64
_PASSAGES_PER_LOOKUP: Final = 4096
_EMBEDDED_PER_REQUEST: Final = 64
_KEYS_PER_REQUEST: Final = 1024


def has_passages(schema: CollectionSchema) -> bool:
    """Return whether a collection has the fields of passages."""
    types = {field.name: field.data_type for field in schema.fields}
    has_fields = all(types.get(name) is field.data_type for name, field in FIELDS.items())
    return has_fields and schema.primary.name == "id" and not schema.primary.auto_id


def find_embedding(schema: CollectionSchema) -> FunctionSchema:
    """Return the function that embeds a collection's passages. Raises ElanusError if it has other rows."""
    for function in schema.functions if has_passages(schema) else ():
        if function.function_type == FunctionType.TEXT_EMBEDDING and TEXT in function.input_field_names:
            return function
    raise ElanusError(f"{schema.name} exists, and does not hold passages of documents; name another with --into")


class Spool:
    """A list of JSON values in a temporary file."""

    def __init__(self) -> None:
        self.count = 0
        self.file = tempfile.TemporaryFile()  # noqa: SIM115 - `Changes` closes it

    def append(self, value: object) -> None:
        self.file.write(msgspec.json.encode(value) + b"\n")
        self.count += 1

    def batches(self, size: int) -> Iterator[list[Any]]:
        """Yield all values in order."""
        self.file.seek(0)
        while lines := list(islice(self.file, size)):
            yield [msgspec.json.decode(line) for line in lines]


class Changes:
    """What an import has to write, and what it has seen of the files."""

    def __init__(self) -> None:
        self.new = Spool()
        """Whole rows."""
        self.moved = Spool()
        """Keys with their new page and line."""
        self.gone = Spool()
        """Keys."""
        self.unchanged_count = 0
        self.document_count = 0
        self.sample: list[str] = []
        """A uniform sample of the new texts."""
        self._random = random.Random(0)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for spool in (self.new, self.moved, self.gone):
            spool.file.close()

    @property
    def passage_count(self) -> int:
        """The number of passages in the documents that were read."""
        return self.new.count + self.moved.count + self.unchanged_count

    def add_new(self, row: Mapping[str, Any]) -> None:
        """Record a passage that has to be embedded."""
        self.new.append(row)
        if len(self.sample) < SAMPLE_PASSAGES:
            self.sample.append(row[TEXT])
        elif (slot := self._random.randrange(self.new.count)) < SAMPLE_PASSAGES:
            self.sample[slot] = row[TEXT]


class PassageStore:
    """A collection of passages. `row_security` has those arguments of `read`."""

    def __init__(self, client: Any, collection: str, row_security: Mapping[str, Any]) -> None:
        self._client = client
        self._collection = collection
        self._row_security = {name: value for name, value in row_security.items() if value}

    def rows(self, folder: str, columns: Sequence[str], paths: Sequence[str] | None = None) -> Iterator[dict[str, Any]]:
        """Yield the stored passages of a directory, or of these paths in it."""
        condition = f"folder == {_literal(folder)}"
        if paths is not None:
            condition += f" and path in {_literal(paths)}"
        for batch in read(self._client, self._collection, filter=condition, columns=columns, **self._row_security):
            yield from batch.to_pylist()

    def find_other_folder(self, folders: Sequence[str]) -> str | None:
        """Return a directory besides these from which the collection has passages."""
        condition = f"folder not in {_literal(folders)}"
        rows = self._client.query(self._collection, condition, ["folder"], limit=1, **self._row_security)
        return rows[0]["folder"] if rows else None

    def apply(self, changes: Changes, progress: Callable[[int], None]) -> None:
        """Write the changes. `progress` receives the number of passages embedded so far.

        Deletes come last, so that a search always finds a changed passage in its old or its new form.
        """
        embedded_count = 0
        for rows in changes.new.batches(_EMBEDDED_PER_REQUEST):
            self._client.upsert(self._collection, rows, **self._row_security)
            embedded_count += len(rows)
            progress(embedded_count)
        for rows in changes.moved.batches(_KEYS_PER_REQUEST):
            self._client.upsert(self._collection, rows, partial_update=True, **self._row_security)
        for keys in changes.gone.batches(_KEYS_PER_REQUEST):
            self._client.delete(self._collection, ids=keys, **self._row_security)


def _literal(value: str | Sequence[str]) -> str:
    return json.dumps(value, ensure_ascii=False)  # JSON's strings and lists are valid in filters.


def stored_name(path: str | os.PathLike[str]) -> str:
    """Return a path as valid Unicode, with escapes for the bytes of a name in another encoding."""
    return os.fsencode(path).decode("utf-8", "backslashreplace")


def find_changes(
    listing: Listing,
    store: PassageStore | None,
    changes: Changes,
    *,
    budget: TokenBudget,
    encoding: str,
    on_file: Callable[[str, Document | UnreadableError], None],
) -> None:
    """Add one directory's changes. `store` is None if the collection does not exist yet.

    `on_file` receives each path with its document or its error. A file that cannot be read keeps its passages.
    """
    folder = stored_name(listing.root)
    passages_by_path: dict[str, list[Passage]] = {}
    for path in listing.paths:
        try:
            document = read_document(listing.root / path, encoding)
        except UnreadableError as error:
            on_file(path, error)
            continue
        passages = [passage for section in document.sections for passage in split_section(section, budget)]
        passages_by_path[stored_name(path)] = passages
        changes.document_count += 1
        on_file(path, document)
        passage_count = sum(map(len, passages_by_path.values()))
        if len(passages_by_path) >= _FILES_PER_LOOKUP or passage_count >= _PASSAGES_PER_LOOKUP:
            _compare(folder, passages_by_path, store, changes)
            passages_by_path = {}
    _compare(folder, passages_by_path, store, changes)
    if store is not None and not listing.is_single_file:
        _find_removed_files(listing, store, changes)


def _compare(
    folder: str, passages_by_path: Mapping[str, Sequence[Passage]], store: PassageStore | None, changes: Changes
) -> None:
    positions = {}
    if store is not None and passages_by_path:
        stored = store.rows(folder, ("id", "page", "line"), list(passages_by_path))
        positions = {row["id"]: (row["page"], row["line"]) for row in stored}
    for path, passages in passages_by_path.items():
        occurrences: Counter[str] = Counter()
        for passage in passages:
            occurrences[passage.text] += 1
            identity = msgspec.json.encode([folder, path, passage.text, occurrences[passage.text]])
            key = hashlib.blake2b(identity, digest_size=_KEY_BYTES).hexdigest()
            position = positions.pop(key, None)
            if position is None:
                changes.add_new({"id": key, "folder": folder, "path": path, **passage._asdict()})
            elif position != (passage.page, passage.line):
                changes.moved.append({"id": key, "page": passage.page, "line": passage.line})
            else:
                changes.unchanged_count += 1
    for key in positions:
        changes.gone.append(key)


def _find_removed_files(listing: Listing, store: PassageStore, changes: Changes) -> None:
    present = set(map(stored_name, listing.paths))
    unknown = tuple(f"{stored_name(directory)}/" for directory in listing.unreadable_directories)
    for row in store.rows(stored_name(listing.root), ("id", "path")):
        if row["path"] not in present and not row["path"].startswith(unknown):
            changes.gone.append(row["id"])
