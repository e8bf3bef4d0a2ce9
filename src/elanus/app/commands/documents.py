"""The implementation of `elanus import` for documents."""

from __future__ import annotations

import argparse
import codecs
import json
import shlex
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import groupby
from pathlib import Path
from typing import Final

import msgspec

from elanus import __version__
from elanus.app.commands.import_kind import ImportJob, find_table_option
from elanus.app.commands.index_wait import flush_and_index
from elanus.app.commands.new_collection import create_collection
from elanus.app.commands.next_step import describe_next_step
from elanus.app.commands.terminal import confirm_import, count_of, escape_controls, print_note, progress_bar
from elanus.app.config.local_paths import model_reference
from elanus.base.errors import ElanusError
from elanus.exchange.analyzer_choice import ANALYZERS, STANDARD, choose_analyzer, describe_choice, is_english
from elanus.exchange.client import MilvusServer, call_errors, describe_error
from elanus.exchange.delimited import UnreadableError
from elanus.exchange.documents.listing import INCLUDE_ADVICE, Listing, require_documents
from elanus.exchange.documents.parser_process import DocumentParser
from elanus.exchange.documents.sections import Document
from elanus.exchange.documents.sync import (
    DIGEST_FIELD,
    FIELDS,
    POSITION_FIELD,
    Changes,
    FormerFolders,
    PassageStore,
    find_changes,
    find_embedding,
    is_missing,
    locate_files,
    stored_name,
)
from elanus.exchange.documents.token_budget import TokenBudget, load_budget
from elanus.exchange.json_tables import list_names
from elanus.exchange.proposal import MODEL, Proposal, convert_proposal
from elanus.exchange.supplied_fields import Support
from elanus.functions.parameters import lowercase_keys
from elanus.model.passages import DIGEST, POSITION, TEXT, has_passages
from elanus.model.schema import CollectionSchema

MULTILINGUAL_MODEL: Final = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"
_OTHER_FOLDERS_MAX: Final = 5
"""How many other directories of a collection an import names."""


class _UnavailableModelError(ElanusError):
    """The multilingual model cannot be loaded here or on the server. Nothing was written."""


def import_documents(args: argparse.Namespace, job: ImportJob | None = None) -> None:
    """Make the collection's passages equal to the documents. Raises ElanusError before any write if none is read."""
    _check_options(args)
    with ExitStack() as stack:
        job = job or stack.enter_context(ImportJob(args))
        parser = stack.enter_context(DocumentParser(args.encoding))
        listings = _merge_listings(job)
        paths = [listing.root / path for listing in listings for path in listing.paths]
        if job.schema is None and not args.model and not is_english(parser.sample_texts(paths)):
            print_note(
                f"The text is not English, so {job.collection} gets the model {MULTILINGUAL_MODEL}, whose first use "
                "downloads 480 MB; --model chooses another."
            )
            try:
                _Import(job, listings, parser, MULTILINGUAL_MODEL).run()
                return
            except _UnavailableModelError as error:
                print_note(
                    f"That model is unavailable ({error.message}), so {MODEL} is used, which knows only English. "
                    "Searches with --field words may find more."
                )
        _Import(job, listings, parser, model_reference(args.model or "")).run()


def _check_options(args: argparse.Namespace) -> None:
    if option := find_table_option(args):
        raise ElanusError(f"{option} is for tables, and {args.files[0]} is read as documents")
    for path in args.files:
        if "://" in path:
            raise ElanusError(f"{path}: documents are read from local directories; copy them into one")
    try:
        codecs.lookup(args.encoding or "utf-8")
    except LookupError:
        raise ElanusError(f"--encoding {args.encoding} is unknown; try a name such as cp1252 or shift_jis") from None


def _open_store(job: ImportJob) -> PassageStore:
    row_security = {"rls_principal": job.args.principal, "skip_rls": job.args.skip_rls}
    return PassageStore(job.client, job.collection, row_security)


def _find_listings(job: ImportJob) -> list[Listing]:
    """Return the paths' listings. A single file belongs to each stored directory that has it, or else to its own."""
    for path, listing in job.listings.items():
        require_documents(path, listing)
    files = [path for path, listing in job.listings.items() if listing.is_single_file]
    stored: dict[str, list[Listing]] = {}
    if files and job.schema is not None and has_passages(job.schema):
        stored = locate_files(files, _open_store(job))
    return [listing for path, own in job.listings.items() for listing in stored.get(path, [own])]


def _merge_listings(job: ImportJob) -> list[Listing]:
    """Return one listing for each directory, so that a file is read only once even if the paths repeat it."""
    by_root: dict[Path, Listing] = {}
    for listing in _find_listings(job):
        first = by_root.setdefault(listing.root, listing)
        if first.is_single_file and not listing.is_single_file:
            by_root[listing.root] = listing
        by_root[listing.root].paths = sorted({*first.paths, *listing.paths})
    return list(by_root.values())


class _Import:
    """Reads the documents, shows the changes and writes them. `model` is a new collection's, or "" for `MODEL`."""

    def __init__(self, job: ImportJob, listings: Sequence[Listing], parser: DocumentParser, model: str) -> None:
        self._job = job
        self._args = job.args
        self._listings = listings
        self._folders = [stored_name(listing.root) for listing in listings]
        self._parser = parser
        self._is_model_optional = bool(model) and not job.args.model
        fields = FIELDS | {POSITION: POSITION_FIELD, DIGEST: DIGEST_FIELD}
        analyzer = job.args.analyzer or STANDARD
        proposal = Proposal(job.collection, fields, words=TEXT, embed=TEXT, analyzer=analyzer, model=model)
        self._proposal = convert_proposal(msgspec.to_builtins(proposal))

    def run(self) -> None:
        args, name = self._args, self._job.collection
        budget = self._load_budget()
        store = None if self._job.schema is None else _open_store(self._job)
        with Changes() as changes:
            self._read_all(store, changes, budget)
            if store is None:
                analyzer = args.analyzer or choose_analyzer(changes.sample)
                self._proposal = msgspec.structs.replace(self._proposal, analyzer=analyzer)
                print_note(f"{name} is new: {describe_choice(TEXT, analyzer, changes.sample)}.")
            else:
                self._note_stored_rows(store, changes)
            sys.stdout.write(f"{_describe_changes(changes)}\n")
            sys.stdout.flush()
            if args.dry_run:
                return
            if not (changes.added_count or changes.moved.count or changes.gone.count):
                if args.yes and store is not None and changes.digests.count:
                    self._write(store, changes)
                return
            if not args.yes and not confirm_import(f"Write them to {name} in {args.to}?"):
                return
            self._write(store or self._create_store(), changes)
        flush_and_index(self._job.client, name, waits=not args.no_wait)
        print_note(describe_next_step(args, MilvusServer(self._job.client).describe(name)[0]))

    def _load_budget(self) -> TokenBudget:
        if self._job.schema is not None:
            return load_budget(_existing_model(self._args, self._job.schema))
        try:
            return load_budget(self._proposal.model_parameters)
        except ElanusError as error:
            if self._is_model_optional:
                raise _UnavailableModelError(str(error.__cause__ or error.message)) from error
            raise

    def _create_store(self) -> PassageStore:
        try:
            with progress_bar("Loading the model"):
                create_collection(self._job.client, self._args, self._proposal)
        except call_errors() as error:
            if self._is_model_optional and self._proposal.model in describe_error(error):
                raise _UnavailableModelError(describe_error(error)) from error
            raise
        return _open_store(self._job)

    def _write(self, store: PassageStore, changes: Changes) -> None:
        if not store.has_digests:
            try:
                store.add_digest_field()
            except call_errors() as error:
                print_note(f"Every import parses all files, since {DIGEST} cannot be added: {describe_error(error)}")
        copy_count = changes.copied.count + changes.adopted.count
        support = store.probe_copying() if copy_count else Support.GRANTED
        if support is not Support.GRANTED:
            print_note(f"Embedding {count_of(copy_count, 'more passage')}: no vector is copied, as {support.value}.")
        with progress_bar("Embedding", changes.added_count, "passages") as progress:
            store.apply(changes, progress, copies_vectors=support is Support.GRANTED)

    def _find_former_folders(self) -> FormerFolders:
        """Raises ElanusError if `--moved-from` names a directory that is being imported."""
        moved_from = getattr(self._args, "moved_from", None)
        if not moved_from:
            # On a server, a directory that is missing here may be on a colleague's machine.
            return FormerFolders(includes_missing=self._job.local_store is not None)
        named = frozenset(map(stored_name, (moved_from.rstrip("/\\"), Path(moved_from).resolve())))
        if not named.isdisjoint(self._folders):
            raise ElanusError(f"--moved-from {moved_from} is being imported; name the directory's former path")
        return FormerFolders(named)

    def _read_all(self, store: PassageStore | None, changes: Changes, budget: TokenBudget) -> None:
        """Find the changes, and name what was skipped or guessed. Raises ElanusError if no document has text."""
        args, listings = self._args, self._listings
        former = self._find_former_folders()
        guessed: dict[str, list[str]] = {}
        file_count = 0

        def on_file(path: str, outcome: Document | UnreadableError) -> None:
            nonlocal file_count
            file_count += 1
            progress(file_count)
            if isinstance(outcome, UnreadableError):
                _note_skipped(path, outcome.message)
                return
            if outcome.guessed_encoding:
                guessed.setdefault(outcome.guessed_encoding, []).append(path)
            if outcome.unread_pages:
                pages = f"{count_of(len(outcome.unread_pages), 'page')} ({_describe_pages(outcome.unread_pages)})"
                _note(f"{stored_name(path)} has {pages} without readable text. A scan needs text recognition (OCR).")

        with progress_bar("Reading", sum(len(listing.paths) for listing in listings), "files") as progress:
            for listing in listings:
                for directory, reason in listing.unreadable_directories.items():
                    _note_skipped(directory, reason)
                find_changes(
                    listing,
                    store,
                    changes,
                    budget=budget,
                    encoding=args.encoding,
                    on_file=on_file,
                    parse=self._parser.read,
                    former=former,
                    release=__version__,
                )
        for encoding, paths in guessed.items():
            _note(f"Read as {encoding}: {list_names(paths)}. If that is wrong, pass --encoding.")
        for listing in listings:
            for sentence in listing.describe_skipped():
                _note(sentence)
        if others := sum((listing.other_extensions for listing in listings), Counter[str]()):
            kinds = list_names([extension for extension, _ in others.most_common()])
            _note(f"Left out {count_of(others.total(), 'file')} of other types: {kinds}. {INCLUDE_ADVICE}")
        if not changes.passage_count:
            raise ElanusError(
                f"no document in {', '.join(args.files)} has text that can be read, so nothing was changed"
            )

    def _note_stored_rows(self, store: PassageStore, changes: Changes) -> None:
        name = self._job.collection
        if not store.has_digests and (changes.new.count or changes.retitled.count):
            print_note(
                f"{name} is from Elanus 0.4 and keeps its model. Passages now begin with their document's title, and "
                "PDF and HTML files are read better, so those whose text changes are embedded again, once."
            )
        if store.added_fields and changes.gone.count > changes.retitled.count:
            passages = count_of(changes.gone.count - changes.retitled.count, "passage")
            _note(f"The values of {list_names(store.added_fields)} are deleted with {passages} that changed or went.")
        if changes.skipped_count:
            passages = count_of(changes.skipped_count, "passage")
            print_note(f"{name} keeps {passages} of files that are left out. To delete them, name them with --exclude.")
        others = sorted(changes.related_folders)[:_OTHER_FOLDERS_MAX]
        while len(others) < _OTHER_FOLDERS_MAX and (other := store.find_other_folder([*self._folders, *others])):
            others.append(other)
        for other in sorted({*others, *changes.adopted_folders}):
            _note(self._describe_other_folder(other, changes))

    def _describe_other_folder(self, folder: str, changes: Changes) -> str:
        start = f"{self._job.collection} also has passages from {folder}"
        if folder in changes.adopted_folders:
            return f"{start}. It is gone and had the same paths and texts, so they are adopted."
        is_named = folder in self._find_former_folders().named
        if is_named and changes.adopted.count:
            return f"{start}. Those with the same path and text are adopted, and any others stay."
        note = f"{start}, which stay."
        is_local = self._job.local_store is not None
        if is_missing(folder) and is_local:
            condition = f"folder == {json.dumps(folder, ensure_ascii=False)}"
            note += f" It is gone; a client can delete them (filter: {condition})."
        if is_missing(folder) and not is_named and (is_local or changes.copied.count):
            note += f" If it has become this directory, pass --moved-from {shlex.quote(folder)}"
        return note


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


def _note(text: str) -> None:
    print_note(escape_controls(text))


def _note_skipped(path: str, reason: str) -> None:
    _note(f"Skipped {stored_name(path)}: {reason}. Any passages that it has in the collection stay.")


def _describe_pages(pages: Sequence[int]) -> str:
    """Return ascending pages as ranges, such as `2-6, 9`."""
    ranges = []
    for _, run in groupby(enumerate(pages), lambda pair: pair[1] - pair[0]):
        first, *others = (page for _, page in run)
        ranges.append(f"{first}-{others[-1]}" if others else str(first))
    return list_names(ranges)


def _describe_changes(changes: Changes) -> str:
    counts = [f"{changes.new.count + changes.retitled.count:,} to embed"]
    if changes.copied.count:
        counts.append(f"{changes.copied.count:,} to copy")
    if changes.adopted.count:
        counts.append(f"{changes.adopted.count:,} to adopt")
    counts += [f"{changes.moved.count:,} moved", f"{changes.unchanged_count:,} unchanged"]
    total = f"{count_of(changes.passage_count, 'passage')} in {count_of(changes.document_count, 'document')}"
    return f"{total}: {', '.join(counts)}; {changes.gone.count:,} to delete."
