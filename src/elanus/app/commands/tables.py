"""The implementation of `elanus import` and `elanus export`."""

from __future__ import annotations

import argparse
import csv
import io
import os
import shlex
import sys
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Any, Final

import msgspec
import pyarrow as pa

from elanus.app.commands.bucket_files import downloaded, is_in_bucket, uploaded
from elanus.app.commands.connection import Connection, connected
from elanus.app.commands.documents import import_documents
from elanus.app.commands.import_kind import ImportJob, choose_kind
from elanus.app.commands.index_wait import flush_and_index
from elanus.app.commands.new_collection import create_collection
from elanus.app.commands.next_step import describe_next_step
from elanus.app.commands.repeated_import import check_repetition
from elanus.app.commands.route_session import suggesting_names
from elanus.app.commands.store_copy import StoreCopy
from elanus.app.commands.terminal import confirm_import, escape_controls, print_note, progress_bar
from elanus.app.config.local_paths import model_reference
from elanus.app.embedded_link import store_directory
from elanus.app.server.data_directory import META_NAME, is_of_milvus_lite
from elanus.base.errors import ElanusError
from elanus.base.platform import SYSTEM
from elanus.exchange.client import MilvusServer
from elanus.exchange.exporting import export
from elanus.exchange.file_readers import TableSource, TextFileOptions, open_sources
from elanus.exchange.importing import (
    BadRowsError,
    check_rows,
    fill,
    fitted_batches,
    has_later_types,
)
from elanus.exchange.proposal import (
    Proposal,
    SurveyResult,
    TextColumns,
    adapt_proposal,
    collection_name,
    examples_of,
    fit_extra_words,
    format_proposal,
    has_proved,
    notes_on,
    propose,
    read_proposal,
    require_columns,
    survey,
)
from elanus.exchange.reading import interleave, read, splits
from elanus.exchange.supplied_fields import SuppliedFields, SupplyPlanner
from elanus.exchange.table_detection import RowFault
from elanus.model.schema import CollectionSchema
from elanus.model.types import DataType
from elanus.rows.hive_partitions import fillable_fields
from elanus.wire.proto.own_options import KEEP_KEYS

BULK_IMPORT_ROWS_MIN: Final = 250_000
"""Row count from which a bulk import is used; below it, inserts are just as fast."""


@contextmanager
def _os_errors_reported() -> Iterator[None]:
    """Convert an OSError to a one-line ElanusError."""
    try:
        yield
    except OSError as error:
        raise ElanusError(f"{error.filename or 'a file'}: {error.strerror or error}") from error
    except (pa.ArrowException, OverflowError, UnicodeError) as error:
        raise ElanusError(f"a value cannot be converted: {error}") from error


def _row_security(args: argparse.Namespace) -> dict[str, Any]:
    return {"rls_principal": args.principal, "skip_rls": args.skip_rls}


# --- import ---------------------------------------------------------------------------------------------------------
@_os_errors_reported()
def run_import(args: argparse.Namespace) -> None:
    """Run `elanus import`."""
    if isinstance(sys.stdout, io.TextIOWrapper):  # A redirected proposal is a TOML file, which must be UTF-8.
        sys.stdout.reconfigure(encoding=None if sys.stdout.isatty() else "utf-8", errors="backslashreplace")
    stores = [path for path in args.files if _is_store(path)]
    if stores and not getattr(args, "documents", False):
        if len(args.files) > 1:
            raise ElanusError(f"{stores[0]} holds whole collections: import it alone")
        _copy(args, stores[0])
        return
    with ImportJob(args) as job:
        is_documents, note = choose_kind(job)
        if note:
            print_note(escape_controls(note))
        if is_documents:
            import_documents(args, job)
            return
    if getattr(args, "shards", 0):
        raise ElanusError("--shards is for copying a store; for a table, create the collection first")
    with downloaded(args.files) as locations:
        options = TextFileOptions(args.encoding, args.separator, getattr(args, "sheet", ""))
        opened = open_sources([locations[path] for path in args.files], options, partial(_declared_fields, args))
        sources = [
            source._replace(path=path) if is_in_bucket(path) else source
            for path, shards in zip(args.files, opened, strict=True)
            for source in shards
        ]
        _take_in(args, sources)


def _declared_fields(args: argparse.Namespace) -> dict[str, DataType]:
    """Return the types of the columns that --schema names, or else of the existing collection's fields."""
    if args.schema:
        fields = read_proposal(Path(args.schema).read_text(encoding="utf-8-sig")).fields
        return {field.source or name: field.data_type for name, field in fields.items() if not field.auto}
    if "://" not in args.to and not os.path.exists(args.to):
        return {}
    name = args.into or collection_name(args.files)
    with Connection.from_args(args, args.to).client(args.database) as client:
        return fillable_fields(MilvusServer(client).describe(name)[0]) if client.has_collection(name) else {}


def _take_in(args: argparse.Namespace, sources: Sequence[TableSource]) -> None:
    if args.skip_bad and SYSTEM.absolute_path(args.skip_bad) in (SYSTEM.absolute_path(one.path) for one in sources):
        raise ElanusError(f"--skip-bad would overwrite {args.skip_bad}: name a new file for the invalid rows")
    with progress_bar("Reading") as progress:
        found = survey(sources, progress)
    if not found.row_count:
        raise BadRowsError(f"there are no rows in {', '.join(args.files)}")
    requested = [one for one in (args.decimal, args.dates) if one]
    if args.schema:
        proposal = read_proposal(Path(args.schema).read_text(encoding="utf-8-sig"))
    else:
        name = args.into or collection_name(args.files)
        words, *more_words = _list_choices(args.words)
        *extra_embed, embed = _list_choices(args.embed)
        texts = TextColumns(embed, words, args.analyzer, tuple(more_words), tuple(extra_embed))
        proposal = propose(
            name, found, sources, requested, texts, has_later_types=has_later_types(), metric=args.metric or ""
        )
    if model := getattr(args, "model", None):
        proposal = _with_model(proposal, model)
    with ExitStack() as stack:
        # Connecting creates a data directory, so a new one waits until there is something to write.
        connect_once = cache(lambda: stack.enter_context(Connection.from_args(args, args.to).client(args.database)))
        schema, supplied = None, SuppliedFields()
        has_store = "://" in args.to or os.path.exists(args.to)
        is_accepted = not has_store or MilvusServer(connect_once()).accepts_extra_inputs()
        proposal, notes = fit_extra_words(proposal, is_accepted=is_accepted)
        if has_store and connect_once().has_collection(proposal.collection):
            schema, _ = MilvusServer(connect_once()).describe(proposal.collection)
            check_repetition(connect_once(), args, proposal, schema)
            notes = []
            supplied = _plan_supply(connect_once(), args, sources, found, proposal, schema)
            proposal = _adapt(args, sources, proposal, schema, supplied.names)
        if getattr(args, "keep_keys", None) is False and (schema is None or not schema.primary.auto_id):
            raise ElanusError("--new-keys is for an existing collection with automatic keys, see --into")
        row_count = _review(args, sources, found, proposal, schema, supplied, notes)
        if args.dry_run:
            return
        if not args.yes and not confirm_import(f"Write {row_count:,} rows to {args.to}?"):
            return
        _import_to(connect_once(), args, sources, proposal, row_count, schema, supplied)


def _list_choices(option: str | list[str] | None) -> list[str]:
    """Return the values of a repeatable option, or one empty string."""
    return option if isinstance(option, list) else [option or ""]


def _plan_supply(
    client: Any,
    args: argparse.Namespace,
    sources: Sequence[TableSource],
    found: SurveyResult,
    proposal: Proposal,
    schema: CollectionSchema,
) -> SuppliedFields:
    """Decide which of the existing collection's generated fields are taken from the files."""

    def read_keys() -> Iterator[pa.Array]:
        name = schema.primary.name
        with_keys = _adapt(args, sources, proposal, schema, {name})
        if name in with_keys.fields:
            yield from (batch[name] for batch in fitted_batches(sources, with_keys, lambda _: None))

    planner = SupplyPlanner(client, schema, _row_security(args), is_dry_run=args.dry_run)
    return planner.plan(found, sources, getattr(args, "keep_keys", None), read_keys)


def _replaces_rows(proposal: Proposal, schema: CollectionSchema | None, supplied: SuppliedFields) -> bool:
    """Return whether the rows are upserted. Without the option, an upsert would give them new automatic keys."""
    if schema is None:
        return False
    if schema.primary.auto_id:
        return KEEP_KEYS in supplied.options and schema.primary.name in proposal.fields
    return any(field.key and not field.auto for field in proposal.fields.values())


def _with_model(proposal: Proposal, model: str) -> Proposal:
    if not proposal.embed:
        raise ElanusError("--model is for embedding: name its column with --embed")
    return msgspec.structs.replace(proposal, model=model_reference(model))


def _is_store(path: str) -> bool:
    """Return whether the path is a Milvus server, an Elanus data directory or a milvus-lite store."""
    if "://" in path:
        return not is_in_bucket(path)
    return os.path.exists(f"{path}/{META_NAME}") or is_of_milvus_lite(path)


def _copy(args: argparse.Namespace, location: str) -> None:
    copy = StoreCopy(args, location, progress_bar)
    sys.stdout.writelines(f"{line}\n" for line in copy.describe_plan())
    sys.stdout.flush()
    if args.dry_run:
        return
    if args.yes or confirm_import(f"Copy them to {args.to}?"):
        copy.run()


def _adapt(
    args: argparse.Namespace,
    sources: Sequence[TableSource],
    proposal: Proposal,
    schema: CollectionSchema,
    supplied: Collection[str],
) -> Proposal:
    """Adapt the proposal to the existing collection."""
    is_of_programs = not args.schema and not any(source.is_text for source in sources)
    adapted = adapt_proposal(schema, proposal, keeps_names=is_of_programs, supplied=supplied)
    if args.embed:  # A repeated import finds the same rows without a text.
        return msgspec.structs.replace(adapted, embed=proposal.embed, extra_embed=proposal.extra_embed)
    return adapted


def _review(
    args: argparse.Namespace,
    sources: Sequence[TableSource],
    found: SurveyResult,
    proposal: Proposal,
    schema: CollectionSchema | None,
    supplied: SuppliedFields,
    server_notes: Sequence[str],
) -> int:
    """Print the proposal, check the rows, and return the number of valid ones. `schema` is an existing collection's.

    Raises ProposalError if a required column is missing, and BadRowsError if invalid rows would stop the import.
    """
    require_columns(proposal, found, schema)
    can_replace = _replaces_rows(proposal, schema, supplied)
    notes = notes_on(proposal, found, sources, is_there=schema is not None, schema=schema, can_replace=can_replace)
    notes += [*supplied.notes, *server_notes]
    sys.stdout.write(format_proposal(proposal, examples_of(proposal, found), notes))
    sys.stdout.flush()
    if schema is None and not args.schema and has_proved(found, proposal, sources):
        return found.row_count
    with progress_bar("Checking", found.row_count) as progress:
        row_count, fault_count, faults = check_rows(sources, proposal, progress)
    if fault_count:
        more = [f"… and {fault_count - len(faults):,} more"] if fault_count > len(faults) else []
        report = "\n".join([f"{fault_count:,} of {row_count + fault_count:,} rows cannot be imported:", *faults, *more])
        if args.skip_bad is None:
            report += (
                "\nNothing was written. Fix them, change the types with --schema, or skip them with --skip-bad FILE"
            )
            if not args.dry_run:
                raise BadRowsError(report)
        print_note(report)
    return row_count


def _import_to(
    client: Any,
    args: argparse.Namespace,
    sources: Sequence[TableSource],
    proposal: Proposal,
    row_count: int,
    schema: CollectionSchema | None,
    supplied: SuppliedFields,
) -> None:
    if schema is None:
        create_collection(client, args, proposal)
    began_s = time.monotonic()
    with _BadRows(args.skip_bad, proposal) as bad, progress_bar("Writing", row_count) as progress:
        batches = fitted_batches(sources, proposal, bad.take)
        is_handed_over = schema is None and "://" not in args.to and row_count >= BULK_IMPORT_ROWS_MIN
        objects = f"{store_directory(args.to)}/objects" if is_handed_over else ""
        replace, options = _replaces_rows(proposal, schema, supplied), supplied.options
        written = fill(
            client,
            proposal,
            batches,
            progress,
            replace=replace,
            objects=objects,
            options=options,
            **_row_security(args),
        )
    took_s = time.monotonic() - began_s
    print_note(f"{written:,} rows are in {proposal.collection}, after {took_s:.1f} s ({written / took_s:,.0f} rows/s).")
    if bad.count:
        print_note(f"{bad.count:,} rows are in {args.skip_bad} instead, each with its problem.")
    flush_and_index(client, proposal.collection, waits=not args.no_wait)
    print_note(describe_next_step(args, MilvusServer(client).describe(proposal.collection)[0]))


class _BadRows:
    """The file for invalid rows, created when the first one occurs."""

    def __init__(self, path: str | None, proposal: Proposal) -> None:
        self.count = 0
        self._path = path
        self._file: Any = None

    def __enter__(self) -> _BadRows:
        return self

    def __exit__(self, *_: object) -> None:
        if self._file is not None:
            self._file.close()

    def take(self, faults: Sequence[RowFault]) -> None:
        """Append the rows to the file."""
        if self._path is None:
            raise BadRowsError(f"the file has changed since it was read: {faults[0]}")
        if self._file is None:
            self._file = open(self._path, "w", encoding="utf-8-sig", newline="")  # noqa: SIM115 - closed at the end
        csv.writer(self._file).writerows((str(fault), *fault.cells) for fault in faults)
        self.count += len(faults)


# --- export ---------------------------------------------------------------------------------------------------------
@_os_errors_reported()
def run_export(args: argparse.Namespace) -> None:
    """Run `elanus export`."""
    with suggesting_names(args), connected(args) as client, ExitStack() as leases:
        schema, _ = MilvusServer(client).describe(args.collection)
        columns, as_of = args.columns.split(",") if args.columns else None, args.as_of
        caller = _row_security(args)
        if (jobs := getattr(args, "jobs", 1)) == 1:
            reader = read(client, args.collection, filter=args.filter, columns=columns, as_of=as_of, **caller)
        else:
            parts = leases.enter_context(
                splits(client, args.collection, jobs, filter=args.filter, as_of=as_of, **caller)
            )
            reader = interleave([read(client, split, columns=columns, **caller) for split in parts])
        is_whole = not (args.filter or as_of or args.principal)
        total = int(client.get_collection_stats(args.collection)["row_count"]) if is_whole else None
        with uploaded(args.file) as path, progress_bar("Writing", total) as progress:
            count = export(reader, schema, path, progress)
    print_note(f"{count:,} rows are in {shlex.quote(args.file)}.")
