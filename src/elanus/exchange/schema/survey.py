"""The first reading of a table, which inspects every row before anything is proposed or written."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

import pyarrow as pa

from elanus.base.limits import JSON_BYTES_MAX
from elanus.exchange.notes import warning
from elanus.exchange.readers.file_readers import TableSource
from elanus.exchange.readers.json_tables import UNNAMED
from elanus.exchange.readers.table_chunks import RowFault
from elanus.exchange.schema.analyzer_choice import (
    are_hashes,
    choose_analyzer,
    has_words_or_codes,
)
from elanus.exchange.schema.proposal import TEXT_BYTES_MAX, Proposal, ProposalError, list_dynamic_columns
from elanus.exchange.stored_state import may_hide_keys
from elanus.exchange.values.type_inference import KEY_NAME, ColumnSurvey
from elanus.functions.joined_text import holds_strings
from elanus.model.types import DataType

_JSON_STRING: Final = re.compile(r'"((?>[^"\\]|\\.)*+)"?(\s*:)?')
"""A string of a document that may be cut off, and the colon after a key."""
FAULTS_SHOWN: Final = 10
KEY_BYTES_MAX: Final = 512
KEY_SAMPLE_ROWS: Final = 16_384
"""So many rows tell whether a column without a key's name could be the key."""


class SurveyResult(NamedTuple):
    """The column statistics, row count and invalid rows of all files."""

    columns: Mapping[str, ColumnSurvey]
    row_count: int
    faults: tuple[RowFault, ...]
    fault_count: int
    unsupported: Mapping[str, str] = {}
    """The columns that are left out, because no field type holds some of their values, each with the reason."""
    may_hide_keys: bool = False
    """Whether a column `$meta` may have keys that are named like other columns, as in an export."""

    @property
    def table_columns(self) -> list[str]:
        """The columns in their order. One with neither name nor values is blank space next to the table."""
        return [name for name, column in self.columns.items() if column.count or not name.startswith(UNNAMED)]


def survey(sources: Sequence[TableSource], progress: Callable[[int], None]) -> SurveyResult:
    """Read every row once and collect statistics. `progress` receives the number of rows read so far."""
    columns: dict[str, ColumnSurvey] = {}
    faults: list[RowFault] = []
    unsupported: dict[str, str] = {}
    row_count = fault_count = 0
    hides_keys = False
    for source in sources:
        for chunk in source.read():
            for name, array in chunk.columns.items():
                column = columns.setdefault(name, ColumnSurvey(name))
                column.has_nulls |= column.count == 0 and row_count > 0
                column.is_verbatim |= chunk.is_verbatim
                column.has_numeric_cells |= name in source.numeric_columns
                vectors = chunk.vectors.get(name)
                column.see(array, chunk.lines, is_text=source.is_text, is_json=source.is_json, vectors=vectors)
                _retain_keys(column, array, row_count)
            for name in columns.keys() - chunk.columns.keys():
                columns[name].has_nulls = True
            unsupported |= chunk.unsupported
            hides_keys = hides_keys or may_hide_keys(chunk.columns)
            fault_count += len(chunk.faults)
            faults += chunk.faults[: FAULTS_SHOWN - len(faults)]
            row_count += len(chunk.lines)
            progress(row_count)
    columns = {name: column for name, column in columns.items() if name not in unsupported}
    if unsupported and not columns:
        raise ProposalError(f"no column can be imported: {'; '.join(describe_unsupported(unsupported))}")
    with_commas = {name for name, column in columns.items() if column.has_decimal_commas}
    for name, column in columns.items():
        column.has_points = all(source.has_points for source in sources) and with_commas <= {name}
    return SurveyResult(columns, row_count, tuple(faults), fault_count, unsupported, hides_keys)


def _retain_keys(column: ColumnSurvey, array: pa.Array, first_row: int) -> None:
    if column.has_nulls or column.longest > KEY_BYTES_MAX or pa.types.is_nested(array.type):
        return
    if KEY_NAME.fullmatch(column.name):
        column.retained.append(array)
    elif first_row < KEY_SAMPLE_ROWS:
        column.retained.append(array[: KEY_SAMPLE_ROWS - first_row])


def describe_unsupported(reasons: Mapping[str, str]) -> list[str]:
    """Return a warning for each column of `SurveyResult.unsupported`."""
    return [warning(f"{name} is left out, because {reason}") for name, reason in reasons.items()]


def sample_embedded(proposal: Proposal, found: SurveyResult) -> list[str]:
    """Return some of the strings that are embedded."""
    surveys = find_surveys(proposal, found)
    names = (*proposal.extra_embed, proposal.embed)
    return [text for name in names for text in _sample_strings(proposal.fields[name].data_type, surveys[name])]


def is_exported(sources: Sequence[TableSource], column: ColumnSurvey) -> bool:
    """Return whether `elanus export` is known to have written a column, as Parquet or CSV."""
    return column.is_verbatim or all(source.origin is not None for source in sources)


def find_surveys(proposal: Proposal, found: SurveyResult) -> dict[str, ColumnSurvey]:
    """Return the column of each field that is read from the files."""
    sources = {name: field.source or name for name, field in proposal.fields.items() if not field.auto}
    return {name: found.columns[source] for name, source in sources.items() if source in found.columns}


def suggest_analyzers(proposal: Proposal, found: SurveyResult) -> dict[str, str]:
    """Return the analyzer that suits each text field."""
    surveys = find_surveys(proposal, found).items()
    return {
        name: choose_analyzer(column.sample) for name, column in surveys if proposal.fields[name].data_type.is_string
    }


def has_proved(found: SurveyResult, proposal: Proposal, sources: Sequence[TableSource]) -> bool:
    """Return whether the survey behind this proposal has shown that every row can be imported."""
    surveys = find_surveys(proposal, found).items()
    vectors = [column for name, column in surveys if proposal.fields[name].data_type.is_vector]
    if any(column.has_nulls or not column.vectors.is_regular for column in vectors):
        return False
    documents = [column for name, column in surveys if proposal.fields[name].data_type is DataType.JSON]
    if list_dynamic_columns(proposal) or any(pa.types.is_nested(kind) for column in documents for kind in column.types):
        return False  # Their size as JSON is not known yet.
    longest = max((column.longest for column in found.columns.values()), default=0)
    are_alike = len({source.is_text for source in sources}) == 1
    return are_alike and not found.fault_count and not proposal.embed and longest <= min(TEXT_BYTES_MAX, JSON_BYTES_MAX)


def examples_of(proposal: Proposal, found: SurveyResult) -> dict[str, Sequence[str]]:
    """Return a few of each field's values, as they stand in the files."""
    return {name: column.examples for name, column in find_surveys(proposal, found).items()}


def _sample_strings(data_type: DataType, column: ColumnSurvey) -> list[str]:
    """Return some of a column's strings, also from within its lists and documents."""
    if data_type.is_string:
        return column.sample
    return [string for text in column.sample for string, colon in _JSON_STRING.findall(text) if not colon]


def sample_searchable(data_type: DataType, column: ColumnSurvey) -> list[str]:
    """Return some of a column's strings if they have words or codes, and not just URLs, UUIDs or hashes."""
    strings = _sample_strings(data_type, column)
    is_mixed = data_type is DataType.JSON
    return strings if has_words_or_codes(strings) and (is_mixed or not are_hashes(strings)) else []


def find_dynamic_texts(proposal: Proposal, found: SurveyResult) -> dict[str, list[str]]:
    """Return a sample of each column that goes into the dynamic field, and that has words or codes."""
    texts = {}
    for name, column in find_surveys(proposal, found).items():
        if proposal.fields[name].undeclared:
            kind = column.found(proposal.spelling)
            if holds_strings(kind.data_type, kind.element) and (sample := sample_searchable(kind.data_type, column)):
                texts[column.name] = sample
    return texts
