"""Validates the columns of a write request. All errors are found here, before ids are allocated or rows written."""

from __future__ import annotations

from collections.abc import Mapping
from operator import attrgetter
from typing import Final

from elanus.model.columns import FEW_ROWS, Column, FewStrings, FewValues
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.requests import IncomingField, InsertRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.rows.defaults import EMPTY_OBJECT, fill_nulls
from elanus.rows.rules import Layout, RowRules
from elanus.rows.structs import check_lengths
from elanus.rows.validate_column import check_dynamic_keys, storable_check, type_mismatch, validate_column_values

_IDENTITY: Final = attrgetter("name", "is_dynamic")


def validate_request_columns(rules: RowRules, request: InsertRequest, *, is_upsert: bool) -> dict[str, Column]:
    """Validate the request's columns and return them by field name. Omitted fields are absent.

    Nulls in fields that have a default are replaced by it.
    """
    if request.row_count <= 0:
        raise BadParameterError("num_rows should be greater than 0", expected="> 0", actual=request.row_count)
    columns: dict[str, Column] = {}
    row_count = request.row_count
    for (field, is_storable), incoming in zip(_layout_of(rules, request, is_upsert), request.fields, strict=True):
        column = incoming.column
        is_plain = row_count <= FEW_ROWS and column.valid is None and incoming.data_type is field.data_type
        if not is_plain or not is_storable(column, row_count):
            column = _validate(field, incoming, row_count, rules)
        columns[field.name] = column
    if rules.schema.structs:
        check_lengths(rules.fields, columns, [struct.name for struct in rules.schema.structs])
    if rules.dynamic is not None and (dynamic := columns.get(rules.dynamic.name)) is not None:
        documents = dynamic.items if isinstance(dynamic, FewStrings) else dynamic.values
        check_dynamic_keys(documents, () if request.keeps_hidden_keys else rules.fields)
    return columns


def _layout_of(rules: RowRules, request: InsertRequest, is_upsert: bool) -> Layout:
    """Return the field of each column, checking once for each set of names that a write may send them."""
    key = (is_upsert, *map(_IDENTITY, request.fields))
    return rules.layouts.peek(key) or rules.layouts.put(key, _validate_fields(rules, request, is_upsert))


def _validate_fields(rules: RowRules, request: InsertRequest, is_upsert: bool) -> Layout:
    sent = _by_name(rules, request)
    if not is_upsert:
        _check_surplus(rules, sent)
    _check_primary(rules, sent, is_upsert=is_upsert)
    accepted = len(rules.fields) - len(rules.computed_names)
    if len(sent) > accepted:
        raise _refuse_surplus(rules, sent, accepted)
    for name in sent:
        if name not in rules.fields:
            raise RequestError(f"fieldName {name} not exist in collection schema")
        if name in rules.computed_names:
            raise BadParameterError(f"field {name} is filled by a function: leave it out")
    return [(rules.fields[name], storable_check(rules.fields[name])) for name in sent]


def _by_name(rules: RowRules, request: InsertRequest) -> dict[str, IncomingField]:
    sent: dict[str, IncomingField] = {}
    for incoming in request.fields:
        name = incoming.name
        if incoming.is_dynamic:
            if rules.dynamic is None:
                raise RequestError("without dynamic schema enabled, the field name cannot be set to $meta")
            name = rules.dynamic.name
        if name in sent:
            raise BadParameterError(f"duplicated field {name} found")
        sent[name] = incoming
    return sent


def _check_surplus(rules: RowRules, sent: Mapping[str, IncomingField]) -> None:
    """Reject more columns than there are input fields. An auto id counts only if clients may supply it."""
    allows_ids = rules.allows_provided_ids or not rules.primary.auto_id
    accepted = sum(
        field.name not in rules.computed_names and (allows_ids or not field.is_primary) for field in rules.schema.fields
    )
    if len(sent) > accepted:
        raise _refuse_surplus(rules, sent, accepted)


def _refuse_surplus(rules: RowRules, sent: Mapping[str, IncomingField], accepted: int) -> BadParameterError:
    computed = ", ".join(name for name in sent if name in rules.computed_names)
    advice = computed and f"; a function fills {computed}, so leave that out, as with columns= in elanus.read"
    return BadParameterError("more fieldData has pass in", expected=accepted, actual=len(sent), advice=advice)


def _check_primary(rules: RowRules, sent: Mapping[str, IncomingField], *, is_upsert: bool) -> None:
    primary = rules.primary
    if is_upsert and primary.name not in sent:
        raise BadParameterError(f"must assign pk when upsert, primary field: {primary.name}")
    if primary.auto_id and primary.name in sent and not is_upsert and not rules.allows_provided_ids:
        raise BadParameterError(
            "can not assign primary field data when auto id enabled and allow_insert_auto_id is false " + primary.name
        )


def _validate(field: FieldSchema, incoming: IncomingField, row_count: int, rules: RowRules) -> Column:
    column = incoming.column
    if len(column) != row_count:
        if not len(column) and field.data_type.is_vector:
            type_mismatch(field)
        raise BadParameterError(
            f"the num_rows ({len(column)}) of field ({field.name}) is not equal to passed num_rows ({row_count})",
            expected=row_count,
            actual=len(column),
        )
    if incoming.data_type is not field.data_type:
        type_mismatch(field)
    element_type = incoming.element_type
    if element_type and field.data_type is DataType.ARRAY_OF_VECTOR and element_type is not field.vector_type:
        type_mismatch(field)
    valid = column.valid
    if valid is not None and field.is_dynamic:
        column = fill_nulls(field, column, EMPTY_OBJECT)
    elif valid is not None and not field.nullable and field.default is None and not field.holds_embeddings:
        raise BadParameterError(
            f"the length of valid_data of field({field.name}) is wrong", expected=0, actual=len(valid)
        )
    checked = validate_column_values(field, column, rules.timezone, rules.limits)
    if checked.valid is None:
        return checked
    if checked.valid.all():
        return type(checked)(checked.items, checked.kind) if isinstance(checked, FewValues) else Column(checked.values)
    return checked if field.default is None else fill_nulls(field, checked, field.default)
