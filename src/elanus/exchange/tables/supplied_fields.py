"""Decides whether an import keeps the automatic keys and the embeddings that its files bring.

A kept key replaces the row that has it, and copies of one store share keys. So keys are kept only on request, or if
they are an export's and replace nothing. The import needs no property for that: it sets an option in each request
(`wire.proto.own_options`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from enum import Enum
from functools import cached_property
from typing import Any, Final, NamedTuple

import pyarrow as pa

from elanus.base.errors import ElanusError
from elanus.exchange.client import MilvusServer, call_errors, describe_error
from elanus.exchange.export_origin import matching_embeddings
from elanus.exchange.notes import Advice, Note, Option, warning
from elanus.exchange.readers.file_readers import TableSource
from elanus.exchange.schema.survey import SurveyResult, is_exported
from elanus.exchange.stored_state import embedding_functions
from elanus.exchange.tables.stored_rows import StoredRows
from elanus.exchange.values.type_inference import ColumnSurvey
from elanus.model.errors import BadParameterError
from elanus.model.properties import ALLOW_INSERT_AUTO_ID_PROPERTY, SUPPLIED_OUTPUTS_PROPERTY, is_enabled
from elanus.model.schema import CollectionSchema
from elanus.wire.proto.messages import messages
from elanus.wire.proto.own_options import KEEP_KEYS, KEEP_OUTPUTS, ON

_CHOICE: Final = Advice(
    ". Pass ",
    Option("keep_keys", True),
    " to replace the rows that have the same keys, or ",
    Option("new_keys"),
    " to add all rows",
)


class Support(Enum):
    """A server's response to an option. Each value says why the option cannot be used."""

    GRANTED = ""
    DENIED = "the user may not alter the collection"
    UNKNOWN = "the server is not Elanus 0.5 or later"


class SuppliedFields(NamedTuple):
    """The generated fields that are taken from the files, and the `options` with which requests must be sent."""

    names: frozenset[str] = frozenset()
    options: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


def probe_options(
    client: Any, collection: str, options: Sequence[str], row_security: Mapping[str, Any], method: str = "Upsert"
) -> Support:
    """Ask with a request of no rows whether this user can use the options. Raises any other error of the call."""
    server = MilvusServer(client)
    if not server.is_elanus():
        return Support.UNKNOWN
    request = getattr(messages(), f"{method}Request")(collection_name=collection, **row_security)
    request.base.properties.update(dict.fromkeys(options, ON))
    try:
        server.call(method, request.SerializeToString())
    except call_errors() as error:
        if "permission deny" in describe_error(error):
            return Support.DENIED
        if getattr(error, "code", None) == BadParameterError.code:
            return Support.UNKNOWN
        raise
    return Support.GRANTED


def find_key_column(schema: CollectionSchema, survey: SurveyResult) -> ColumnSurvey | None:
    """Return the files' column of the collection's primary key."""
    key_name = schema.primary.name.lower()
    return next((column for name, column in survey.columns.items() if name.lower() == key_name), None)


def has_automatic_keys(sources: Sequence[TableSource], column: ColumnSurvey) -> bool:
    """Return whether every file is an export which says that this column held automatic keys."""
    return all(source.origin is not None and source.origin.automatic_key == column.name for source in sources)


def find_matching_embeddings(schema: CollectionSchema, sources: Sequence[TableSource]) -> set[str]:
    """Return the embeddings that every file has exported from a collection with the same function."""
    embeddings = set(embedding_functions(schema))
    for source in sources:
        if not embeddings or source.origin is None:
            return set()
        embeddings &= matching_embeddings(source.origin, (chunk.columns for chunk in source.read()), schema)
    return embeddings


class SupplyPlanner:
    """Plans an import into an existing collection. `row_security` has those arguments of `write`."""

    def __init__(
        self, client: Any, schema: CollectionSchema, row_security: Mapping[str, Any], *, is_dry_run: bool
    ) -> None:
        self._is_dry_run = is_dry_run
        self._client = client
        self._schema = schema
        self._row_security = row_security

    @cached_property
    def _properties(self) -> Mapping[str, str]:
        return dict(self._client.describe_collection(self._schema.name).get("properties", {}))

    def plan(
        self,
        survey: SurveyResult,
        sources: Sequence[TableSource],
        keep_keys: bool | None,
        read_keys: Callable[[], Iterable[pa.Array]],
    ) -> SuppliedFields:
        """Return what the import supplies. Raises ElanusError if the user must decide, or has asked for too much.

        `keep_keys` is the user's choice, if any. `read_keys` yields the files' keys in the primary key's type.
        """
        keys = SuppliedFields()
        if self._schema.primary.auto_id and self._wants_keys(survey, sources, keep_keys, read_keys):
            keys = self._plan_keys(is_required=bool(keep_keys))
        if KEEP_KEYS in keys.options:
            keys = keys._replace(notes=(self._describe_replaced_rows(read_keys()),))
        is_upsert = KEEP_KEYS in keys.options or not self._schema.primary.auto_id
        embeddings = self._plan_embeddings(sources, keys.options, "Upsert" if is_upsert else "Insert")
        return SuppliedFields(
            keys.names | embeddings.names, keys.options + embeddings.options, keys.notes + embeddings.notes
        )

    def _wants_keys(
        self,
        survey: SurveyResult,
        sources: Sequence[TableSource],
        keep_keys: bool | None,
        read_keys: Callable[[], Iterable[pa.Array]],
    ) -> bool:
        column = find_key_column(self._schema, survey)
        if column is None and keep_keys:
            raise ElanusError(Note(Option("keep_keys", True), f" needs a column {self._schema.primary.name}"))
        if column is None or keep_keys is not None:
            return bool(keep_keys)
        if is_enabled(self._properties, ALLOW_INSERT_AUTO_ID_PROPERTY):
            return True
        has_own_keys = all(source.origin is not None and source.origin.automatic_key == "" for source in sources)
        if is_exported(sources, column) and not has_own_keys:
            self._refuse_stored_keys(read_keys())
        return has_automatic_keys(sources, column)

    def _refuse_stored_keys(self, key_arrays: Iterable[pa.Array]) -> None:
        """Raise ElanusError if the collection has one of the keys of an export that may be its own."""
        name = self._schema.name
        doubt = "the export's keys may be those of other rows"
        try:
            has_key = any(self._count_stored_rows(key_arrays))
        except call_errors() as error:
            if not int(self._client.get_collection_stats(name)["row_count"]):
                return
            cause = f"{name} cannot be searched for them ({describe_error(error)})"
            raise ElanusError(Note(f"{doubt}, and {cause}. Nothing was written", _CHOICE)) from error
        if has_key:
            raise ElanusError(Note(f"{doubt}, and {name} has some of them already. Nothing was written", _CHOICE))

    def _describe_replaced_rows(self, key_arrays: Iterable[pa.Array]) -> str:
        """Return a note on the stored rows that have these keys. They may be unrelated rows of a copied store."""
        advice = Advice("; ", Option("new_keys"), " adds all rows with new keys instead")
        try:
            count = sum(self._count_stored_rows(key_arrays))
        except call_errors() as error:
            return Note(f"the stored rows that are replaced cannot be counted ({describe_error(error)})", advice)
        replaced = f"the import replaces {count:,} stored {'row' if count == 1 else 'rows'} with the same automatic key"
        return Note(replaced, advice)

    def _count_stored_rows(self, key_arrays: Iterable[pa.Array]) -> Iterator[int]:
        """Yield for each batch of the keys how many rows have one."""
        return map(StoredRows(self._client, self._schema, self._row_security).count, key_arrays)

    def _probe(self, options: Sequence[str], method: str) -> Support:
        try:
            return probe_options(self._client, self._schema.name, options, self._row_security, method)
        except call_errors():
            if self._is_dry_run:  # It also works on a server that refuses all writes now.
                return Support.GRANTED
            raise

    def plan_kept_vectors(self, options: Sequence[str]) -> tuple[str, ...] | None:
        """Return the options of an upsert that brings stored embeddings along, or None if the server takes none."""
        if is_enabled(self._properties, SUPPLIED_OUTPUTS_PROPERTY):
            return tuple(options)
        with_outputs = (*options, KEEP_OUTPUTS)
        return with_outputs if self._probe(with_outputs, "Upsert") is Support.GRANTED else None

    def _plan_keys(self, *, is_required: bool) -> SuppliedFields:
        names = frozenset({self._schema.primary.name})
        support = self._probe([KEEP_KEYS], "Upsert")
        if support is Support.GRANTED:
            return SuppliedFields(names, (KEEP_KEYS,))
        if is_enabled(self._properties, ALLOW_INSERT_AUTO_ID_PROPERTY):
            cause = "the user may neither upsert nor delete" if support is Support.DENIED else support.value
            return SuppliedFields(names, (), (f"no row can be replaced, because {cause}",))
        refusal = f"the keys cannot be kept, because {support.value}"
        if is_required:
            raise ElanusError(f"{refusal}: have its property {ALLOW_INSERT_AUTO_ID_PROPERTY} set to true")
        return SuppliedFields(notes=(warning(refusal),))

    def _plan_embeddings(self, sources: Sequence[TableSource], options: Sequence[str], method: str) -> SuppliedFields:
        names = frozenset(find_matching_embeddings(self._schema, sources))
        if not names:
            return SuppliedFields()
        if is_enabled(self._properties, SUPPLIED_OUTPUTS_PROPERTY):
            return SuppliedFields(names)
        support = self._probe([*options, KEEP_OUTPUTS], method)
        if support is Support.GRANTED:
            return SuppliedFields(names, (KEEP_OUTPUTS,))
        return SuppliedFields(notes=(f"the embeddings cannot be kept, because {support.value}",))
