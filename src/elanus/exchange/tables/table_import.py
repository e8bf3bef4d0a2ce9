"""Imports a table through a client, for `elanus import` and `elanus.import_table`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Final, NamedTuple, Self

import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.counts import count_of
from elanus.exchange.client import call_errors, describe_error
from elanus.exchange.notes import Note, NoteKind, Option, as_note, warning
from elanus.exchange.reporter import Progress, Reporter
from elanus.exchange.schema.key_choice import GUESSED_KEY_PROPERTY
from elanus.exchange.schema.proposal import Proposal
from elanus.exchange.stored_state import embedding_functions, without_hidden_keys
from elanus.exchange.tables.bulk_import import bulk_import_batches
from elanus.exchange.tables.embedded_rows import EmbeddingWriter, StoredVectors
from elanus.exchange.tables.new_collection import create_proposed, finish_collection, is_unfinished
from elanus.exchange.tables.replaced_rows import ReplacedRows
from elanus.exchange.tables.resending import ResendingServer
from elanus.exchange.tables.row_checks import BadRowsError, FittedRows, OnFaults, RowCheck, fit_sources
from elanus.exchange.tables.stored_rows import DELETE_OTHERS, OtherRows, StoredRows, check_deletion, refuse_deletion
from elanus.exchange.tables.supplied_fields import SuppliedFields, SupplyPlanner
from elanus.exchange.tables.table_keys import TableKeys
from elanus.exchange.tables.table_plan import Table, TableChoices, TablePlan
from elanus.exchange.tables.target import ImportTarget
from elanus.exchange.writing import Written, write_table
from elanus.model.schema import DYNAMIC_FIELD_NAME, CollectionSchema
from elanus.model.types import DataType
from elanus.rows.hive_partitions import fillable_fields
from elanus.wire.proto.own_options import KEEP_HIDDEN_KEYS

BULK_IMPORT_ROWS_MIN: Final = 250_000
"""Row count from which a bulk import is used; below it, inserts are just as fast."""


@dataclass(frozen=True, kw_only=True)
class WriteOptions:
    """How the rows are written."""

    keep_keys: bool | None = None
    """The user's choice for a collection with automatic keys, if any."""
    deletes_others: bool = False
    skips_bad_rows: bool = False
    may_race: bool = False
    """Whether other imports may be creating and filling the same collection."""
    is_dry_run: bool = False


class RowCounts(NamedTuple):
    """What an import does: it adds rows, replaces stored ones, and leaves or deletes the others."""

    added: int
    replaced: int
    others: int


class Outcome(NamedTuple):
    """What an import has done. `counts` is None if the stored rows could not be counted."""

    written: Written
    counts: RowCounts | None


def list_fields(choices: TableChoices, target: ImportTarget) -> dict[str, DataType]:
    """Return the types of the columns that the user has declared, or else of the existing collection's fields."""
    if choices.declared is not None:
        return {
            field.source or name: field.data_type for name, field in choices.declared.fields.items() if not field.auto
        }
    return {} if target.schema is None else fillable_fields(target.schema)


class TableImport:
    """One import, and a context manager. Its front end shows the `plan`, and calls its methods in their order.

    Only `create` and `write` change anything. Raises ElanusError if the table does not suit the options or the target.
    """

    def __init__(
        self,
        target: ImportTarget,
        table: Table,
        proposal: Proposal,
        choices: TableChoices,
        options: WriteOptions,
        reporter: Reporter,
    ) -> None:
        self._target, self._choices, self._options, self._reporter = target, choices, options, reporter
        self._proposed = proposal
        self._row_count = 0
        self._counts: RowCounts | None = None
        self._others: OtherRows | None = None
        self._is_unfinished = False
        supplied = SuppliedFields()
        if options.deletes_others:
            _require_whole_table(table, options)
        if target.schema is not None:
            if options.deletes_others:
                check_deletion(target.client, target.schema, target.row_security)
            read_keys = partial(table.read_keys, proposal, choices, target.schema)
            supplied = self._plan_supply(target.schema).plan(table.found, table.sources, options.keep_keys, read_keys)
        self.plan = TablePlan(table, proposal, choices, target.read_facts(), supplied)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._others is not None:
            self._others.close()

    def _plan_supply(self, schema: CollectionSchema) -> SupplyPlanner:
        target = self._target
        return SupplyPlanner(target.client, schema, target.row_security, is_dry_run=self._options.is_dry_run)

    def check(self, on_faults: OnFaults = lambda _: None) -> RowCheck:
        """Find the invalid rows, which `on_faults` receives. Raises BadRowsError if a key repeats."""
        with self._reporter.progress("Checking", self.plan.table.found.row_count) as progress:
            checked = self.plan.check(progress, on_faults)
        self._row_count = checked.row_count
        return checked

    def compare(self) -> RowCounts | None:
        """Return what the import will do, or None if the stored rows cannot be counted.

        Raises ElanusError if stored rows stop it (`ReplacedRows`), or if it is to delete the others, and cannot.
        """
        target, options = self._target, self._options
        self._counts = RowCounts(self._row_count, 0, 0)
        if target.schema is None:
            return self._counts
        try:
            self._counts = self._find_others(target.schema) if options.deletes_others else self._count(target.schema)
        except call_errors() as error:
            self._is_unfinished = (options.deletes_others or options.may_race) and self._finds_unfinished()
            if self._is_unfinished:
                return self._counts
            if options.deletes_others:
                raise refuse_deletion(
                    f"the keys of {target.collection} cannot be read: {describe_error(error)}"
                ) from error
            self._counts = None
        if self.plan.replaces_rows and (self._counts is None or self._counts.replaced):
            self._check_replaced(target.schema)
        if options.deletes_others:
            self._require_deletion()
        return self._counts

    def _check_replaced(self, schema: CollectionSchema) -> None:
        target = self._target
        partitions: list[str] = []
        with suppress(*call_errors()):  # A user who may not list them fills the default one.
            partitions = target.client.list_partitions(target.collection)
        replaced = ReplacedRows(self.plan, schema, target.properties, partitions)
        stored = StoredRows(target.client, schema, target.row_security)
        for query in replaced.list_queries():
            try:
                columns = stored.query(*query)
            except call_errors() as error:
                if self._is_empty():
                    return
                raise replaced.refuse_unread(describe_error(error)) from error
            replaced.check(query, columns)

    def _is_empty(self) -> bool:
        try:
            return not int(self._target.client.get_collection_stats(self._target.collection)["row_count"])
        except call_errors():  # The caller reports the error that has led here.
            return False

    def _finds_unfinished(self) -> bool:
        try:
            return is_unfinished(self._target.client, self._target.collection)
        except call_errors():  # The caller reports the error that has led here.
            return False

    @property
    def _upserts(self) -> bool:
        if self._target.schema is None and (self._options.may_race or self._options.deletes_others):
            return bool(self.plan.proposal.key_name)
        return self.plan.replaces_rows

    def _count(self, schema: CollectionSchema) -> RowCounts | None:
        if self._target.row_security.get("rls_principal"):
            return None  # Its policies may hide rows.
        stored = StoredRows(self._target.client, schema, self._target.row_security)
        keys, total = self.plan.keys.distinct, stored.count()
        replaced = key_count = stored.count_keys(keys) if total and self._upserts else 0
        if 0 < key_count < total:  # Inserts may have stored a key several times, and an upsert replaces all its rows.
            replaced = stored.count(keys)
        return RowCounts(self._row_count - key_count, replaced, max(0, total - replaced))

    def _find_others(self, schema: CollectionSchema) -> RowCounts:
        self._others = others = OtherRows(schema, self._target.row_security)
        others.find(self._target.client, self.plan.keys.distinct)
        return RowCounts(self._row_count - others.shared_count, others.shared_count, others.count)

    def _require_deletion(self) -> None:
        assert self._others is not None
        if self.plan.proposal.key_name and not self._upserts:
            raise refuse_deletion("rows with automatic keys cannot be replaced here; pass ", Option("new_keys"))
        _refuse_guesses(self.plan.table, self._others)
        try:
            self._others.probe(self._target.server)
        except call_errors() as error:
            # A dry run also works on a server that refuses all writes now.
            if not self._options.is_dry_run or "permission deny" in describe_error(error):
                raise refuse_deletion(f"rows cannot be deleted: {describe_error(error)}") from error

    def create(self) -> None:
        """Create the collection if it is new. Else finish what a killed import has begun, and record a stated key."""
        target = self._target
        if target.schema is None:
            create_proposed(target.client, self.plan.proposal, self.plan.guesses, self._reporter)
            return
        if self._is_unfinished:
            finish_collection(target.client, target.schema, self._proposed)
        if self.plan.states_key and GUESSED_KEY_PROPERTY in target.properties:
            try:
                target.client.drop_collection_properties(target.collection, [GUESSED_KEY_PROPERTY])
            except call_errors() as error:
                self._reporter.note(f"Later imports must state the key again: {describe_error(error)}")

    @cached_property
    def _request_options(self) -> tuple[str, ...]:
        keeps_hidden = DYNAMIC_FIELD_NAME in self.plan.proposal.fields and self._target.server.accepts_hidden_keys()
        return (*self.plan.supplied.options, *[KEEP_HIDDEN_KEYS] * keeps_hidden)

    def write(self, on_faults: OnFaults) -> Outcome:
        """Write the valid rows, and only then delete the others. `on_faults` receives the invalid and refused ones."""
        server, plan = ResendingServer(self._target.client, self._reporter), self.plan
        schema = self._target.schema or self._target.server.describe(self._target.collection)[0]
        sent_keys = TableKeys(plan.proposal)
        left_out: set[str] = set()

        def read_rows() -> Iterator[FittedRows]:
            for rows in fit_sources(plan.table.sources, plan.proposal, on_faults):
                if self._others is not None:
                    sent_keys.add(rows.batch)
                if DYNAMIC_FIELD_NAME in plan.proposal.fields and KEEP_HIDDEN_KEYS not in self._request_options:
                    visible, hidden = without_hidden_keys(rows.batch, [field.name for field in schema.fields])
                    rows = rows._replace(batch=visible)
                    left_out.update(hidden)
                yield rows

        with self._reporter.progress("Writing", self._row_count) as progress:
            is_embedded = bool(embedding_functions(schema).keys() - plan.supplied.names)
            if self._is_bulk(is_embedded=is_embedded):
                batches, objects = (rows.batch for rows in read_rows()), f"{self._target.local_store}/objects"
                written = Written(
                    bulk_import_batches(self._target.client, objects, schema.name, batches, progress), None
                )
            elif is_embedded:
                written = self._write_embedded(server, schema, read_rows(), progress, on_faults)
            else:
                written = self._write_plain(server, read_rows(), progress)
        for key in sorted(left_out):
            self._reporter.note(
                warning(f"The dynamic key {key} is left out: a field hides it, which this server refuses.")
            )
        if self._others is not None and self._others.count:
            if written.row_count != self._row_count or not sent_keys.values.equals(plan.keys.values):
                raise BadRowsError("the table has changed since it was checked, so no row was deleted: import it again")
            with self._reporter.progress("Deleting", self._others.count) as progress:
                self._others.delete(server, progress)
        return Outcome(written, self._counts)

    def _is_bulk(self, *, is_embedded: bool) -> bool:
        target, options = self._target, self._options
        # A bulk import cannot skip a refused text, and its job may commit after its command was killed.
        needs_requests = options.deletes_others or options.may_race or (options.skips_bad_rows and is_embedded)
        needs_requests |= self.plan.table.found.may_hide_keys
        is_new_and_local = target.schema is None and target.local_store is not None
        return is_new_and_local and self._row_count >= BULK_IMPORT_ROWS_MIN and not needs_requests

    def _write_plain(self, server: ResendingServer, fitted: Iterator[FittedRows], progress: Progress) -> Written:
        def counted() -> Iterator[pa.RecordBatch]:
            count = 0
            for rows in fitted:
                yield rows.batch
                count += rows.batch.num_rows
                progress(count)

        target, options = self._target, self._request_options
        return write_table(
            target.client,
            target.collection,
            counted(),
            target.row_security,
            upsert=self._upserts,
            options=options,
            server=server,
        )

    def _write_embedded(
        self,
        server: ResendingServer,
        schema: CollectionSchema,
        fitted: Iterator[FittedRows],
        progress: Progress,
        on_faults: OnFaults,
    ) -> Written:
        vectors = self._find_stored_vectors(schema)
        writer = EmbeddingWriter(
            server,
            schema,
            {"collection_name": self._target.collection, **self._target.row_security},
            upsert=self._upserts,
            options=self._request_options,
            vectors=vectors,
            on_refused=on_faults if self._options.skips_bad_rows else None,
        )
        for rows in fitted:
            for count in writer.write(rows):
                progress(count)
        written = writer.finish()
        if vectors is not None and vectors.kept_count:
            kept = f"Kept the stored vectors of {count_of(vectors.kept_count, 'row')} with unchanged text"
            self._reporter.note(Note(f"{kept}. To renew them for another model, import once without ", DELETE_OTHERS))
        if writer.refused_count and self._counts is not None:
            self._counts = self._subtract_refused(schema, self._counts, writer)
        return written

    def _find_stored_vectors(self, schema: CollectionSchema) -> StoredVectors | None:
        supplied = self.plan.supplied
        has_own_vectors = not supplied.names.isdisjoint(embedding_functions(schema))
        if self._others is None or not self._others.shared_count or has_own_vectors:
            return None
        options = self._plan_supply(schema).plan_kept_vectors(self._request_options)
        if options is None:
            self._reporter.note("Every text is embedded again, since the server takes no vectors from this user.")
            return None
        stored = StoredRows(self._target.client, schema, self._target.row_security)
        return StoredVectors(stored, schema, options, self._reporter)

    def _subtract_refused(
        self, schema: CollectionSchema, counts: RowCounts, writer: EmbeddingWriter
    ) -> RowCounts | None:
        """Return the counts without the rows that the model has refused. Their stored versions stay."""
        if not self._upserts:
            return counts._replace(added=counts.added - writer.refused_count)
        keys = self.plan.keys.distinct
        written = pa.concat_arrays([array.cast(keys.type) for array in writer.written_keys])
        refused = keys.filter(pc.invert(pc.is_in(keys, written)))
        try:
            staying = StoredRows(self._target.client, schema, self._target.row_security).count_keys(refused)
        except call_errors():
            return None
        return RowCounts(counts.added - len(refused) + staying, counts.replaced - staying, counts.others + staying)


def _require_whole_table(table: Table, options: WriteOptions) -> None:
    """Raise ElanusError if rows may be missing from the table, since their stored versions would be deleted."""
    if options.skips_bad_rows:
        raise refuse_deletion("the rows that ", Option("skip_bad"), " leaves out would be deleted")
    if not table.found.row_count:
        raise refuse_deletion("the table has no rows")
    for source in table.sources:
        if note := next((note for note in source.notes if as_note(note).kind is NoteKind.SKIPPED_TABLES), ""):
            raise refuse_deletion(
                f"some files may hold rows, but are {note}. Move them away, or name the table's files"
            )
        if source.path in table.named_files and not any(len(chunk.lines) for chunk in source.read()):
            raise refuse_deletion(f"{source.path} has no rows")


def _refuse_guesses(table: Table, others: OtherRows) -> None:
    """Raise ElanusError if the table may lack these rows only because of how it was read."""
    deletion = f"it would delete {others.count:,} of {count_of(others.stored_count, 'row')}"
    for source in table.sources:
        for note in map(as_note, source.notes):
            if note.kind is NoteKind.DOUBTFUL_ROWS and others.count:
                raise refuse_deletion(f"{deletion}, and {source.path} may be misread: ", note)
