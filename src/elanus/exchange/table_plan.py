"""Plans the import of a table from what is known of its target. It calls no server, so the console can use it too."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field

import msgspec
import pyarrow as pa

from elanus.exchange import proposal as proposals
from elanus.exchange.file_readers import TableSource
from elanus.exchange.importing import RowCheck, check_rows, fitted_batches
from elanus.exchange.notes import Note, Option
from elanus.exchange.proposal import Proposal, ProposalError, SurveyResult, TextColumns
from elanus.exchange.reporter import Progress
from elanus.exchange.supplied_fields import SuppliedFields
from elanus.exchange.target import TargetFacts
from elanus.model.schema import CollectionSchema
from elanus.wire.proto.own_options import KEEP_KEYS


@dataclass(frozen=True, kw_only=True)
class TableChoices:
    """What the user has chosen. The import chooses what is empty."""

    declared: Proposal | None = None
    """A whole proposal, which replaces the inferred one."""
    texts: TextColumns = field(default_factory=TextColumns)
    model: str = ""
    metric: str = ""
    spelling: tuple[str, ...] = ()
    """The decimal mark and the order of dates."""
    has_later_types: bool = True


@dataclass(frozen=True)
class Table:
    """The sources of one table, and what a first reading has found in them."""

    sources: Sequence[TableSource]
    found: SurveyResult

    def propose(self, collection: str, choices: TableChoices) -> Proposal:
        """Return the proposal for a new collection. Raises ProposalError or UnreadableError."""
        proposal = choices.declared or proposals.propose(
            collection,
            self.found,
            self.sources,
            choices.spelling,
            choices.texts,
            has_later_types=choices.has_later_types,
            metric=choices.metric,
        )
        if not choices.model:
            return proposal
        if not proposal.embed:
            raise ProposalError(Note(Option("model"), " is for embedding: name its column with ", Option("embed")))
        return msgspec.structs.replace(proposal, model=choices.model)

    def adapt(
        self, proposal: Proposal, choices: TableChoices, schema: CollectionSchema, supplied: Collection[str] = ()
    ) -> Proposal:
        """Adapt a proposal to the existing collection, taking the `supplied` fields from the table."""
        is_of_programs = choices.declared is None and not any(source.is_text for source in self.sources)
        adapted = proposals.adapt_proposal(schema, proposal, keeps_names=is_of_programs, supplied=supplied)
        if choices.texts.embed:  # A repeated import finds the same rows without a text.
            return msgspec.structs.replace(adapted, embed=proposal.embed, extra_embed=proposal.extra_embed)
        return adapted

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
        self.table, self.schema, self.supplied = table, facts.schema, supplied
        self._is_inferred = facts.schema is None and choices.declared is None
        self.proposal, server_notes = proposals.fit_extra_words(proposal, is_accepted=facts.accepts_extra_inputs)
        if self.schema is not None:
            self.proposal, server_notes = table.adapt(self.proposal, choices, self.schema, supplied.names), []
        proposals.require_columns(self.proposal, table.found, self.schema)
        self.notes = proposals.notes_on(
            self.proposal,
            table.found,
            table.sources,
            is_there=self.schema is not None,
            schema=self.schema,
            can_replace=self.replaces_rows,
        )
        self.notes += [*supplied.notes, *server_notes]

    @property
    def key_name(self) -> str:
        """The name of the key, or "" if the table has none."""
        return next((name for name, field in self.proposal.fields.items() if field.key and not field.auto), "")

    @property
    def replaces_rows(self) -> bool:
        """Whether stored rows can be replaced. Without the option, an upsert would give them new automatic keys."""
        if self.schema is None or not self.key_name:
            return False
        return not self.schema.primary.auto_id or KEEP_KEYS in self.supplied.options

    @property
    def is_proved(self) -> bool:
        """Whether the first reading has shown that every row is valid."""
        return self._is_inferred and proposals.has_proved(self.table.found, self.proposal, self.table.sources)

    def check(self, progress: Progress) -> RowCheck:
        """Find the invalid rows."""
        if self.is_proved:
            return RowCheck(self.table.found.row_count)
        return check_rows(self.table.sources, self.proposal, progress)
