"""The job that reads an uploaded file, or the demo data, and turns it into write requests."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa

from elanus.console import demo, worker
from elanus.exchange.notes import NoteKind, Option, as_note, word, wording_errors
from elanus.exchange.readers.file_readers import TableSource, TextFileOptions, open_source
from elanus.exchange.schema.analyzer_choice import ANALYZERS
from elanus.exchange.schema.column_names import collection_name
from elanus.exchange.schema.proposal import convert_proposal
from elanus.exchange.schema.survey import examples_of, suggest_analyzers, survey
from elanus.exchange.tables.new_collection import collection_body
from elanus.exchange.tables.row_checks import BadRowsError, fitted_batches
from elanus.exchange.tables.table_plan import Table, TableChoices, TablePlan
from elanus.exchange.tables.target import TargetFacts
from elanus.exchange.writing import write_requests
from elanus.model.schema import CollectionSchema
from elanus.nodes.protocols.codec import decode
from elanus.wire.console.protocol import FileBody, FileReview, ImportPlan


def _spell_control(option: Option) -> str:
    """Return the page's name for an option, or "" if it has no such control."""
    if option.name not in ("encoding", "separator", "decimal", "dates"):
        return ""
    return f'{option.name} "{option.value}"' if option.value else option.name


class ImportJob:
    """One import. The route calls `read_file` or `read_demo`, then `begin_writes`, then `next_write` until the end."""

    def __init__(self, scratch: Path) -> None:
        os.chdir(scratch)  # Relative paths keep the server's directories out of error messages.
        self._batches: Callable[[], Any] = tuple
        self._requests: Iterator[bytes] = iter(())

    @wording_errors(_spell_control)
    def read_file(self, provided: dict[str, Any], schema: bytes | None) -> ImportPlan:
        """Check every row. `schema` is that of an existing target. Raises ElanusError if the file is unusable."""
        body = msgspec.convert(provided, FileBody)
        sources = [self._open(body)]
        found = survey(sources, lambda _: None)
        if not found.row_count:
            raise BadRowsError(f"there are no rows in {body.file_name}")
        existing = None if schema is None else decode(schema, CollectionSchema)
        is_declared = body.proposal is not None and existing is None
        declared = convert_proposal(body.proposal or {}) if is_declared else None
        table, choices = Table(sources, found), TableChoices(declared=declared, spelling=(body.decimal, body.dates))
        proposed = table.propose(collection_name([body.file_name]), choices)
        plan = TablePlan(table, proposed, choices, TargetFacts(existing, accepts_extra_inputs=True))
        proposal, checked = plan.proposal, plan.check(lambda _: None)
        self._batches = lambda: fitted_batches(sources, proposal, lambda _: None)
        notes = [*plan.notes, *plan.describe_repeats(is_upsert=plan.replaces_rows)]
        review = FileReview(
            proposal=msgspec.to_builtins(proposal),
            examples={name: list(values) for name, values in examples_of(proposal, found).items()},
            # The page shows the analyzer in a control, not in a note.
            notes=[word(note, _spell_control) for note in notes if as_note(note).kind is not NoteKind.ANALYZER],
            row_count=checked.row_count,
            fault_count=checked.fault_count,
            faults=list(checked.faults),
            analyzers=list(ANALYZERS),
            suggested_analyzers=suggest_analyzers(proposal, found),
        )
        return ImportPlan(review, collection_body(proposal) if schema is None else None, bool(proposal.key_name))

    def _open(self, body: FileBody) -> TableSource:
        """Store the upload under a name of which only the extension, which selects the reader, is the user's."""
        extension = re.search(r"(\.[A-Za-z0-9]{1,8})?(\.gz)?\Z", body.file_name)
        name = f"upload{extension[0] if extension else ''}"
        Path(name).write_bytes(body.content)
        source = open_source(name, TextFileOptions(body.encoding, body.separator))
        return source._replace(path=body.file_name.removesuffix(".gz"))

    def read_demo(self) -> ImportPlan:
        """Plan the import of the demo data."""
        packages: pa.Table = demo.packages()
        self._batches = lambda: packages.to_batches()
        proposal = {"collection": demo.COLLECTION.collection_name}
        review = FileReview(proposal=proposal, examples={}, notes=[], row_count=len(packages), fault_count=0, faults=[])
        return ImportPlan(review, demo.COLLECTION, has_keys=True)

    def begin_writes(self, schema: bytes, upsert: bool) -> None:
        """Start to convert the valid rows for the collection with this schema."""
        self._requests = write_requests(decode(schema, CollectionSchema), iter(self._batches()), upsert=upsert)

    def next_write(self) -> bytes:
        """Return the next Insert or Upsert message, or no bytes after the last."""
        return next(self._requests, b"")


def main() -> None:
    """Run the job in this process."""
    worker.serve(ImportJob)
