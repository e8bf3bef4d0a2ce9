"""The implementation of `elanus import` for documents."""

from __future__ import annotations

import argparse
import codecs
import shlex
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any, Final

import msgspec

from elanus.app.commands.connection import Connection
from elanus.app.commands.index_wait import flush_and_index
from elanus.app.commands.new_collection import create_collection
from elanus.app.commands.terminal import confirm_import, count_of, escape_controls, print_note, progress_bar
from elanus.app.embedded_link import store_directory
from elanus.base.errors import ElanusError
from elanus.base.platform import SYSTEM
from elanus.exchange.analyzer_choice import ANALYZERS, STANDARD, choose_analyzer, describe_choice
from elanus.exchange.client import MilvusServer
from elanus.exchange.delimited import UnreadableError
from elanus.exchange.documents.extraction import Document
from elanus.exchange.documents.listing import Listing, holds_documents, list_documents
from elanus.exchange.documents.sync import (
    FIELDS,
    TEXT,
    Changes,
    PassageStore,
    find_changes,
    find_embedding,
    stored_name,
)
from elanus.exchange.documents.token_budget import TokenBudget, load_budget
from elanus.exchange.json_tables import list_names
from elanus.exchange.proposal import MODEL, Proposal, collection_name, convert_proposal, model_reference
from elanus.functions.parameters import lowercase_keys
from elanus.model.schema import CollectionSchema

_TABLE_OPTIONS: Final = ("schema", "embed", "words", "metric", "skip_bad", "separator", "decimal", "dates", "shards")


def wants_documents(args: argparse.Namespace) -> bool:
    """Return whether the paths of `elanus import` are read as documents."""
    if getattr(args, "documents", False):
        return True
    return all("://" not in path and holds_documents(path, _local_store(args)) for path in args.files)


def note_documents_left_out(args: argparse.Namespace) -> None:
    """Name `--documents` if a path that is read as a table has documents."""
    for path in args.files:
        if "://" in path or path.lower().endswith(".txt"):
            continue
        try:
            listing = list_documents(path, _local_store(args))
        except UnreadableError:
            continue
        documents = count_of(len(listing.paths), "document")
        print_note(escape_controls(f"{path} is read as a table. To import its {documents} instead, pass --documents."))


def _local_store(args: argparse.Namespace) -> Path | None:
    return None if Connection(args.to).is_server else Path(SYSTEM.canonical_path(store_directory(args.to)))


def import_documents(args: argparse.Namespace) -> None:
    """Make the collection's passages equal to the documents. Raises ElanusError before any write if none is read."""
    _check_options(args)
    listings = _list_all(args)
    proposal = _propose(args)
    with ExitStack() as stack:
        # Connecting creates a data directory, so a new one waits until there is something to write.
        connect = cache(lambda: stack.enter_context(Connection.from_args(args, args.to).client(args.database)))
        store = None
        model = proposal.model_parameters
        directory = _local_store(args)
        if (directory is None or directory.exists()) and connect().has_collection(proposal.collection):
            model = _existing_model(args, MilvusServer(connect()).describe(proposal.collection)[0])
            store = _open_store(args, connect(), proposal)
        changes = stack.enter_context(Changes())
        _read_all(args, listings, store, changes, load_budget(model))
        if store is None:
            analyzer = args.analyzer or choose_analyzer(changes.sample)
            proposal = msgspec.structs.replace(proposal, analyzer=analyzer)
            print_note(f"{proposal.collection} is new: {describe_choice(TEXT, analyzer, changes.sample)}.")
        elif other := store.find_other_folder([stored_name(listing.root) for listing in listings]):
            print_note(escape_controls(f"{proposal.collection} also has passages from {other}, which stay."))
        sys.stdout.write(f"{_describe_changes(changes)}\n")
        sys.stdout.flush()
        if args.dry_run or not (changes.new.count or changes.moved.count or changes.gone.count):
            return
        if not args.yes and not confirm_import(f"Write them to {proposal.collection} in {args.to}?"):
            return
        with progress_bar("Embedding", changes.new.count, "passages") as progress:
            if store is None:
                create_collection(connect(), args, proposal)
            _open_store(args, connect(), proposal).apply(changes, progress)
        flush_and_index(connect(), proposal.collection, waits=not args.no_wait)
    database = f" --database {shlex.quote(args.database)}" if args.database else ""
    print_note(f'Search them with: elanus search {proposal.collection} "WORDS" --from {shlex.quote(args.to)}{database}')


def _check_options(args: argparse.Namespace) -> None:
    for option in _TABLE_OPTIONS:
        if getattr(args, option):
            raise ElanusError(f"--{option.replace('_', '-')} is for tables, and {args.files[0]} is read as documents")
    for path in args.files:
        if "://" in path:
            raise ElanusError(f"{path}: documents are read from local directories; copy them into one")
    try:
        codecs.lookup(args.encoding or "utf-8")
    except LookupError:
        raise ElanusError(f"--encoding {args.encoding} is unknown; try a name such as cp1252 or shift_jis") from None


def _list_all(args: argparse.Namespace) -> list[Listing]:
    """List each path. A file is read only once under one directory, even if the paths repeat it."""
    by_root: dict[Path, Listing] = {}
    for path in args.files:
        listing = list_documents(path, _local_store(args))
        first = by_root.setdefault(listing.root, listing)
        if first.is_single_file and listing.is_single_file:
            first.paths = sorted({*first.paths, *listing.paths})
        elif first.is_single_file:
            by_root[listing.root] = listing
    return list(by_root.values())


def _propose(args: argparse.Namespace) -> Proposal:
    name = args.into or collection_name([str(Path(args.files[0]).absolute())])
    model = model_reference(args.model or "")
    proposal = Proposal(name, FIELDS, words=TEXT, embed=TEXT, analyzer=args.analyzer or STANDARD, model=model)
    return convert_proposal(msgspec.to_builtins(proposal))


def _open_store(args: argparse.Namespace, client: Any, proposal: Proposal) -> PassageStore:
    return PassageStore(client, proposal.collection, {"rls_principal": args.principal, "skip_rls": args.skip_rls})


def _existing_model(args: argparse.Namespace, schema: CollectionSchema) -> dict[str, str]:
    """Return the parameters of the collection's embedding. Raises ElanusError if the options ask for another."""
    parameters = dict(lowercase_keys(find_embedding(schema).params))
    name = parameters.get("model_name", MODEL)
    if args.model and model_reference(args.model).lower() != name.lower():
        raise ElanusError(f"{schema.name} exists already, with the model {name}; name a new collection with --into")
    text = schema.field(TEXT)
    assert text is not None
    if args.analyzer and ANALYZERS[args.analyzer] != msgspec.json.decode(text.type_params.get("analyzer_params", "{}")):
        raise ElanusError(f"{schema.name} exists already, with another analyzer; name a new collection with --into")
    return parameters


def _read_all(
    args: argparse.Namespace,
    listings: Sequence[Listing],
    store: PassageStore | None,
    changes: Changes,
    budget: TokenBudget,
) -> None:
    """Find the changes, and name what was skipped or guessed. Raises ElanusError if no document has text."""
    guessed: dict[str, list[str]] = {}
    file_count = 0

    def on_file(path: str, outcome: Document | UnreadableError) -> None:
        nonlocal file_count
        file_count += 1
        progress(file_count)
        if isinstance(outcome, UnreadableError):
            _note_skipped(path, outcome.message)
        elif outcome.guessed_encoding:
            guessed.setdefault(outcome.guessed_encoding, []).append(path)

    with progress_bar("Reading", sum(len(listing.paths) for listing in listings), "files") as progress:
        for listing in listings:
            for directory, reason in listing.unreadable_directories.items():
                _note_skipped(directory, reason)
            find_changes(listing, store, changes, budget=budget, encoding=args.encoding, on_file=on_file)
    for encoding, paths in guessed.items():
        print_note(escape_controls(f"Read as {encoding}: {list_names(paths)}. If that is wrong, pass --encoding."))
    if others := sum((listing.other_extensions for listing in listings), Counter[str]()):
        kinds = list_names([extension for extension, _ in others.most_common()])
        print_note(escape_controls(f"Left out {count_of(others.total(), 'file')} of other types: {kinds}."))
    if not changes.passage_count:
        raise ElanusError(f"no document in {', '.join(args.files)} has text that can be read, so nothing was changed")


def _note_skipped(path: str, reason: str) -> None:
    print_note(
        escape_controls(f"Skipped {stored_name(path)}: {reason}. Any passages that it has in the collection stay.")
    )


def _describe_changes(changes: Changes) -> str:
    counts = (
        f"{changes.new.count:,} to embed, {changes.moved.count:,} moved, {changes.unchanged_count:,} unchanged; "
        f"{changes.gone.count:,} to delete"
    )
    return f"{count_of(changes.passage_count, 'passage')} in {count_of(changes.document_count, 'document')}: {counts}."
