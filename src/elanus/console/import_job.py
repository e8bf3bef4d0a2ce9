"""The job that reads an uploaded file, or the demo data, and turns it into write requests."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import msgspec
import pyarrow as pa

from elanus.console import demo, worker
from elanus.exchange.notes import Note, NoteKind, Option, as_note, word, wording_errors
from elanus.exchange.readers.file_readers import TableSource, TextFileOptions, open_source
from elanus.exchange.schema.analyzer_choice import ANALYZERS
from elanus.exchange.schema.column_matching import record_chosen_key
from elanus.exchange.schema.column_names import collection_name
from elanus.exchange.schema.inference import FieldChoices
from elanus.exchange.schema.key_choice import GUESSED_KEY_PROPERTY, guess_key
from elanus.exchange.schema.proposal import ProposalError, convert_proposal
from elanus.exchange.schema.survey import SurveyResult, examples_of, suggest_analyzers, survey
from elanus.exchange.tables.new_collection import collection_body
from elanus.exchange.tables.replaced_rows import KeyQuery, ReplacedRows
from elanus.exchange.tables.row_checks import BadRowsError, fitted_batches
from elanus.exchange.tables.stored_rows import KEYS_PER_REQUEST_MAX, list_key_conditions
from elanus.exchange.tables.table_plan import Table, TableChoices, TablePlan
from elanus.exchange.tables.target import TargetFacts
from elanus.exchange.writing import write_requests
from elanus.model.requests import CollectionReply
from elanus.model.schema import CollectionSchema
from elanus.nodes.protocols.codec import decode
from elanus.wire.console.protocol import FileBody, FileReview, ImportPlan
from elanus.wire.proto.own_options import KEEP_HIDDEN_KEYS

_CONTROLS: Final = ("key", "encoding", "sheet", "header", "separator", "decimal", "dates")


def _spell_control(option: Option) -> str:
    """Return the page's name for an option, or "" if it has no such control."""
    if option.name not in _CONTROLS:
        return ""
    return f'{option.name} "{option.value}"' if option.value else option.name


def _read_choices(body: FileBody, found: SurveyResult, *, is_new: bool) -> TableChoices:
    """The page always sends a proposal, so its key counts as chosen only if it is not the one that was offered."""
    declared = convert_proposal(body.proposal) if is_new and body.proposal is not None else None
    states_key = bool(body.key)
    if declared is not None:
        name, key = declared.key
        states_key |= (key.source or name) != guess_key(found, declared.spelling)
        if not (declared.has_vectors or declared.analyzers):
            declared = declared.with_placeholder()
    layout = FieldChoices(key=body.key or None)
    return TableChoices(declared=declared, layout=layout, spelling=(body.decimal, body.dates), states_key=states_key)


class ImportJob:
    """One import. The route calls `read_file` or `read_demo`, then `begin_writes`, then `next_write` until the end.

    For an existing collection, it first answers each `next_query` with `add_page`, and then counts the rows of each
    `next_key_condition`.
    """

    def __init__(self, scratch: Path) -> None:
        os.chdir(scratch)  # Relative paths keep the server's directories out of error messages.
        self._batches: Callable[[], Any] = tuple
        self._requests: Iterator[bytes] = iter(())
        self._replaced: ReplacedRows | None = None
        self._queries: Iterator[KeyQuery] = iter(())
        self._query: KeyQuery | None = None
        self._key_conditions: Iterator[str] = iter(())

    @wording_errors(_spell_control)
    def read_file(self, provided: dict[str, Any], described: bytes | None, is_review: bool) -> ImportPlan:
        """Check every row. `described` is an existing target's `CollectionReply`. Raises ElanusError.

        Only a review, which a person confirms, may guess the encoding.
        """
        body = msgspec.convert(provided, FileBody)
        sources = [self._open(body, is_review)]
        found = survey(sources, lambda _: None)
        if not found.row_count:
            raise BadRowsError(Note(f"there are no rows in {body.file_name}", *(f"\n{one}" for one in found.faults)))
        target = None if described is None else decode(described, CollectionReply)
        existing = None if target is None else record_chosen_key(target.schema, found.table_columns, body.key)
        table, choices = Table(sources, found), _read_choices(body, found, is_new=target is None)
        proposed = table.propose(collection_name([body.file_name]), choices, existing)
        plan = TablePlan(table, proposed, choices, TargetFacts(existing, accepts_extra_inputs=True))
        if body.key and existing is not None and body.key not in (plan.key_column, plan.proposal.key_name):
            raise ProposalError(Note(f"{body.key} is not the key of {existing.name}: leave out ", Option("key")))
        proposal, checked = plan.proposal, plan.check(lambda _: None)
        self._batches = lambda: fitted_batches(sources, proposal, lambda _: None)
        review = FileReview(
            proposal=msgspec.to_builtins(proposal),
            examples={name: list(values) for name, values in examples_of(proposal, found).items()},
            # The page shows the analyzer in a control, not in a note.
            notes=[word(note, _spell_control) for note in plan.notes if as_note(note).kind is not NoteKind.ANALYZER],
            row_count=checked.row_count,
            fault_count=checked.fault_count,
            faults=[word(fault, _spell_control) for fault in checked.faults],
            analyzers=list(ANALYZERS),
            suggested_analyzers=suggest_analyzers(proposal, found),
            guessed_encoding=sources[0].guessed_encoding,
        )
        if target is None:
            return ImportPlan(review, collection_body(proposal, is_key_guessed=plan.guesses.key), bool(plan.key_column))
        if plan.replaces_rows:
            partitions = [partition.name for partition in target.partitions]
            self._replaced = ReplacedRows(plan, target.schema, target.properties, partitions)
            self._queries = self._replaced.list_queries()
            self._key_conditions = list_key_conditions(target.schema, plan.keys.distinct, KEYS_PER_REQUEST_MAX)
        is_first_statement = plan.states_key and GUESSED_KEY_PROPERTY in target.properties
        return ImportPlan(review, None, plan.replaces_rows, [GUESSED_KEY_PROPERTY] * is_first_statement)

    def _open(self, body: FileBody, offers_guess: bool) -> TableSource:
        """Store the upload under a name of which only the extension, which selects the reader, is the user's."""
        extension = re.search(r"(\.[A-Za-z0-9]{1,8})?(\.gz)?\Z", body.file_name)
        name = f"upload{extension[0] if extension else ''}"
        Path(name).write_bytes(body.content)
        options = TextFileOptions(body.encoding, body.separator, str(body.sheet), str(body.header), offers_guess)
        return open_source(name, options)._replace(path=body.file_name.removesuffix(".gz"))

    def next_query(self) -> KeyQuery | None:
        """Return the next query for the rows that would be replaced, or None after the last."""
        self._query = next(self._queries, None)
        return self._query

    def next_key_condition(self) -> str:
        """Return the next of the filters that together match the file's keys, or "" after the last."""
        return next(self._key_conditions, "")

    @wording_errors(_spell_control)
    def add_page(self, page: bytes) -> None:
        """Check the `QueryReply` to the last query. Raises ElanusError if its rows stop the import."""
        assert self._replaced is not None and self._query is not None
        self._replaced.check(self._query, worker.decode_page(page))

    def describe_unread(self, reason: str) -> str:
        """Return the refusal of the import after the last query has failed."""
        assert self._replaced is not None
        return word(self._replaced.refuse_unread(reason).message, _spell_control)

    def read_demo(self) -> ImportPlan:
        """Plan the import of the demo data."""
        packages: pa.Table = demo.packages()
        self._batches = lambda: packages.to_batches()
        proposal = {"collection": demo.COLLECTION.collection_name}
        review = FileReview(proposal=proposal, examples={}, notes=[], row_count=len(packages), fault_count=0, faults=[])
        return ImportPlan(review, demo.COLLECTION, has_keys=True)

    def begin_writes(self, schema: bytes, upsert: bool) -> None:
        """Start to convert the valid rows for the collection with this schema."""
        target, batches = decode(schema, CollectionSchema), iter(self._batches())
        self._requests = write_requests(target, batches, upsert=upsert, options=[KEEP_HIDDEN_KEYS])

    def next_write(self) -> bytes:
        """Return the next Insert or Upsert message, or no bytes after the last."""
        return next(self._requests, b"")


def main() -> None:
    """Run the job in this process."""
    worker.serve(ImportJob)
