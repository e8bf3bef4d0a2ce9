"""Plans the import of a table from what is known of its target. It calls no server, so the console can use it too."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field

import msgspec
import pyarrow as pa

from elanus.exchange.notes import Note, Option
from elanus.exchange.readers.file_readers import TableSource
from elanus.exchange.reporter import Progress
from elanus.exchange.schema import model_choice
from elanus.exchange.schema.adaptation import adapt_proposal, require_columns
from elanus.exchange.schema.analyzer_choice import is_foreign
from elanus.exchange.schema.column_matching import describe_matches
from elanus.exchange.schema.decimal_marks import choose_decimals
from elanus.exchange.schema.inference import FieldChoices, TextColumns, propose
from elanus.exchange.schema.key_choice import describe_guessed_key, names_key
from elanus.exchange.schema.model_choice import Model, describe_destination, describe_multilingual
from elanus.exchange.schema.proposal import Proposal, ProposalError, fit_extra_words
from elanus.exchange.schema.proposal_notes import notes_on
from elanus.exchange.schema.survey import SurveyResult, has_proved, sample_embedded
from elanus.exchange.stored_state import embedding_functions
from elanus.exchange.tables.new_collection import Guesses
from elanus.exchange.tables.row_checks import BadRowsError, OnFaults, RowCheck, check_rows, fitted_batches
from elanus.exchange.tables.supplied_fields import SuppliedFields
from elanus.exchange.tables.table_keys import TableKeys
from elanus.exchange.tables.target import TargetFacts
from elanus.exchange.values.value_parsing import DECIMAL_MARKS
from elanus.model.schema import CollectionSchema
from elanus.wire.proto.own_options import KEEP_KEYS


@dataclass(frozen=True, kw_only=True)
class TableChoices:
    """What the user has chosen. The import chooses what is empty."""

    declared: Proposal | None = None
    """A whole proposal, which replaces the inferred one."""
    texts: TextColumns = field(default_factory=TextColumns)
    layout: FieldChoices = field(default_factory=FieldChoices)
    model: Model = ""
    metric: str = ""
    spelling: tuple[str, ...] = ()
    """The decimal mark and the order of dates."""
    has_later_types: bool = True
    states_key: bool = False
    """Whether an option says that the key's column identifies the rows."""

    @property
    def guesses(self) -> Guesses:
        """What a new collection does without if the server refuses it."""
        return Guesses(analyzer=not self.texts.analyzer, words=self.declared is None and not self.texts.words)


@dataclass(frozen=True)
class Table:
    """The sources of one table, and what a first reading has found in them."""

    sources: Sequence[TableSource]
    found: SurveyResult
    named_files: Collection[str] = ()
    """The paths that the user has named. Unlike a directory's shards, each of them is expected to have rows."""

    def propose(self, collection: str, choices: TableChoices, existing: CollectionSchema | None = None) -> Proposal:
        """Return the proposal for a new collection, with the names that its columns have in an `existing` one.

        Raises ProposalError or UnreadableError.
        """
        proposal = choices.declared or propose(
            collection,
            self.found,
            self.sources,
            choices.spelling,
            choices.texts,
            has_later_types=choices.has_later_types,
            metric=choices.metric,
            layout=choices.layout,
            existing=existing,
        )
        decimal = next((mark for mark in DECIMAL_MARKS if mark in choices.spelling), proposal.decimal)
        proposal = msgspec.structs.replace(proposal, decimal=decimal)
        if existing is None:
            proposal = choose_decimals(proposal, self.found)
        if not choices.model:
            may_choose = proposal.embed and choices.declared is None
            if may_choose and is_foreign(sample_embedded(proposal, self.found)):
                return msgspec.structs.replace(proposal, model=model_choice.MULTILINGUAL_MODEL)
            return proposal
        if not proposal.embed:
            raise ProposalError(Note(Option("model"), " is for embedding: name its column with ", Option("embed")))
        return msgspec.structs.replace(proposal, model=choices.model)

    def adapt(
        self, proposal: Proposal, choices: TableChoices, schema: CollectionSchema, supplied: Collection[str] = ()
    ) -> Proposal:
        """Adapt a proposal to the existing collection, taking the `supplied` fields from the table."""
        is_inferred = choices.declared is None
        adapted = adapt_proposal(
            schema,
            proposal,
            keeps_names=is_inferred and not any(source.is_text for source in self.sources),
            supplied=supplied,
            columns=self.found.table_columns if is_inferred else None,
            widths={name: column.usual_width for name, column in self.found.columns.items()},
        )
        return choose_decimals(adapted, self.found)

    def read_keys(self, proposal: Proposal, choices: TableChoices, schema: CollectionSchema) -> Iterator[pa.Array]:
        """Yield the values of the existing collection's key, if the table has it, even if the keys are automatic."""
        name = schema.primary.name
        with_keys = self.adapt(proposal, choices, schema, {name})
        if name in with_keys.fields:
            yield from (batch[name] for batch in fitted_batches(self.sources, with_keys, lambda _: None))


class TablePlan:
    """How a table becomes rows of its target. Raises ProposalError if a required column is missing."""

    def __init__(
        self,
        table: Table,
        proposal: Proposal,
        choices: TableChoices,
        facts: TargetFacts,
        supplied: SuppliedFields = SuppliedFields(),  # noqa: B008 - it is immutable
    ) -> None:
        self.table, self.schema, self.supplied, self._choices = table, facts.schema, supplied, choices
        if self.schema is None:
            self.proposal, more_notes = self._fit_to_server(proposal, facts)
        else:
            self.proposal, more_notes = self._fit_to_collection(proposal, self.schema)
        is_literal = all(source.is_literal for source in table.sources)
        require_columns(self.proposal, table.found, self.schema, is_literal=is_literal)
        self.notes = notes_on(
            self.proposal,
            table.found,
            table.sources,
            is_there=self.schema is not None,
            schema=self.schema,
            can_replace=self.replaces_rows,
        )
        self.notes += [*supplied.notes, *filter(None, more_notes)]
        if self.guesses.key:
            self.notes.append(describe_guessed_key(self.key_column))
        self.keys = TableKeys(self.proposal)
        """Filled by `check`, unless the first reading has proved that they are distinct."""

    def _fit_to_server(self, proposal: Proposal, facts: TargetFacts) -> tuple[Proposal, list[str]]:
        notes: list[str] = []
        # Not every Milvus has BM25, or takes the nulls that a table with the placeholder keeps.
        may_refuse_words = not facts.has_functions or (proposal.has_placeholder and not facts.is_elanus)
        if may_refuse_words and self._choices.guesses.words and proposal.has_vectors:
            proposal = proposal.without_words()
        if self._is_model_guessed(proposal):
            notes.append(describe_multilingual(proposal.collection))
        if proposal.embed:
            notes.append(describe_destination(proposal.model_parameters))
        proposal, left_out = fit_extra_words(proposal, is_accepted=facts.accepts_extra_inputs)
        return proposal, notes + left_out

    def _fit_to_collection(self, proposal: Proposal, schema: CollectionSchema) -> tuple[Proposal, list[str]]:
        adapted = self.table.adapt(proposal, self._choices, schema, self.supplied.names)
        if self._is_model_guessed(proposal):
            adapted = msgspec.structs.replace(adapted, model="")
        functions = [one for name, one in embedding_functions(schema).items() if name not in self.supplied.names]
        defaults = {field.name for field in schema.fields if field.default is not None}
        for *extras, main in (function.source_names for function in functions[:1]):
            if main in adapted.fields and defaults.isdisjoint((*extras, main)):  # A row without a text is invalid.
                present = tuple(name for name in extras if name in adapted.fields)
                adapted = msgspec.structs.replace(adapted, embed=main, extra_embed=present)
        names = {field.source or name: name for name, field in adapted.fields.items()}
        is_declared = self._choices.declared is not None
        notes = describe_matches(schema, names, self.table.found.table_columns, is_declared=is_declared)
        return adapted, notes + [describe_destination(function.params) for function in functions]

    def _is_model_guessed(self, proposal: Proposal) -> bool:
        return bool(proposal.model) and not self._choices.model and self._choices.declared is None

    @property
    def key_column(self) -> str:
        """The column that fills the key, or ""."""
        name = self.proposal.key_name
        return name and (self.proposal.fields[name].source or name)

    @property
    def has_row_numbers(self) -> bool:
        """Whether the keys only number a matrix's rows, and no option says that they identify them."""
        are_numbers = any(source.row_number_column == self.key_column != "" for source in self.table.sources)
        return are_numbers and not self._choices.states_key

    @property
    def states_key(self) -> bool:
        """Whether an option or the column's name states the key."""
        is_stated = self._choices.states_key or (names_key(self.key_column) and not self.has_row_numbers)
        return bool(self.key_column) and is_stated

    @property
    def guesses(self) -> Guesses:
        """What the import has chosen for a new collection."""
        return self._choices.guesses._replace(key=self.schema is None and bool(self.key_column) and not self.states_key)

    @property
    def replaces_rows(self) -> bool:
        """Whether stored rows can be replaced. Without the option, an upsert would give them new automatic keys."""
        if self.schema is None or not self.proposal.key_name:
            return False
        return not self.schema.primary.auto_id or KEEP_KEYS in self.supplied.options

    def check(self, progress: Progress, on_faults: OnFaults = lambda _: None) -> RowCheck:
        """Find the invalid rows and the `keys`. `on_faults` receives the former, and may raise.

        Raises BadRowsError if a key repeats, since one of its rows would be lost.
        """
        found, sources = self.table.found, self.table.sources
        is_inferred = self.schema is None and self._choices.declared is None and self._choices.layout == FieldChoices()
        if is_inferred and has_proved(found, self.proposal, sources):
            return RowCheck(found.row_count)
        checked = check_rows(sources, self.proposal, progress, self.keys.add, on_faults)
        if self.keys.repeated_count:
            row = f"row {self.keys.find_first_repeat()}, column {self.keys.name}: " if sources[0].is_literal else ""
            raise BadRowsError(Note(row, self.keys.describe_repeats()))
        return checked
