"""Gives each field of numbers the decimal mark of its own column."""

from __future__ import annotations

import msgspec

from elanus.exchange.schema.proposal import Proposal
from elanus.exchange.schema.survey import SurveyResult, find_surveys
from elanus.exchange.values.type_inference import refuse_ambiguous
from elanus.exchange.values.value_parsing import DECIMAL_MARKS
from elanus.model.types import DataType


def choose_decimals(proposal: Proposal, found: SurveyResult) -> Proposal:
    """Return the proposal with its fields' marks. Raises UnreadableError for a column that nothing decides.

    Only a field that takes numbers needs one: as text, 1.250 has one reading.
    """
    fields = dict(proposal.fields)
    for name, column in find_surveys(proposal, found).items():
        if fields[name].data_type.is_number and not fields[name].decimal:
            mark = column.choose_decimal(proposal.decimal)
            if not mark:
                raise refuse_ambiguous(column.name, column.doubts[DataType.DOUBLE], "decimal", DECIMAL_MARKS)
            fields[name] = msgspec.structs.replace(fields[name], decimal="" if mark == "." else mark)
    return msgspec.structs.replace(proposal, fields=fields)
