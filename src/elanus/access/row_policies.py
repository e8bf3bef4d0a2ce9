"""Row-level security as pure functions: validates policies and tags, and derives a principal's conditions from them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
import numpy as np

from elanus.base.limits import KIB
from elanus.model.columns import NUMPY_DTYPES
from elanus.model.errors import BadParameterError, SchemaChangedError
from elanus.model.row_policies import (
    PolicyExpression,
    PutRowPolicyRequest,
    RowAccessDeniedError,
    RowAction,
    RowCondition,
    RowPolicy,
    RowPredicate,
    RowSecurityLimitError,
    Tags,
)
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType

POLICIES_MAX: Final = 100
EXPRESSION_BYTES_MAX: Final = 4096
DESCRIPTION_BYTES_MAX: Final = 1024
NAME_BYTES_MAX: Final = 255
"""For the names of policies, principals and tags."""
TAGS_MAX: Final = 50
TAGS_BYTES_MAX: Final = 64 * KIB
"""For all tags of one principal, as JSON. Reads carry the values to the shards."""

_WRITES: Final = frozenset((RowAction.INSERT, RowAction.UPSERT))
_FALSE: Final = RowPredicate(is_negated=True)
_INT64: Final = np.iinfo(np.int64)


# --- validation -----------------------------------------------------------------------------------------------------
def check_name(what: str, name: str) -> None:
    """Raise BadParameterError if the name of a policy, principal or tag is blank or too long."""
    if not name.strip():
        raise BadParameterError(f"{what} must not be empty")
    _check_length(what, name, NAME_BYTES_MAX)


def _check_length(what: str, text: str, bytes_max: int) -> None:
    if len(text.encode()) > bytes_max:
        raise BadParameterError(f"{what} may have at most {bytes_max} bytes")


def check_policy(request: PutRowPolicyRequest) -> None:
    """Raise BadParameterError unless the policy is within the limits and has the expressions that its actions use."""
    check_name("policy_name", request.name)
    _check_length("description", request.description, DESCRIPTION_BYTES_MAX)
    actions = set(request.actions)
    if not actions:
        raise BadParameterError("a row policy needs at least one action")
    for what, text, is_used in (
        ("using_expr", request.using, actions != {RowAction.INSERT}),
        ("check_expr", request.check, bool(actions & _WRITES)),
    ):
        _check_length(what, text, EXPRESSION_BYTES_MAX)
        if is_used != bool(text.strip()):
            raise BadParameterError(f"{what} is {'required' if is_used else 'not used'} by selected actions")


def with_policy(policies: Iterable[RowPolicy], new: RowPolicy, *, replaces: bool) -> tuple[RowPolicy, ...]:
    """Return the policies with `new`, by name. Raises BadParameterError unless it exists exactly if it `replaces`."""
    by_name = {one.name: one for one in policies}
    if (new.name in by_name) != replaces:
        raise BadParameterError(f"row policy {new.name} {'does not exist' if replaces else 'already exists'}")
    by_name[new.name] = msgspec.structs.replace(new, created_ms=by_name.get(new.name, new).created_ms)
    if len(by_name) > POLICIES_MAX:
        raise RowSecurityLimitError("row policies", POLICIES_MAX)
    return tuple(by_name[name] for name in sorted(by_name))


def check_tags(tags: Mapping[str, Any]) -> None:
    """Raise BadParameterError or RowSecurityLimitError unless a principal can have these tags."""
    if len(tags) > TAGS_MAX:
        raise RowSecurityLimitError("tags", TAGS_MAX)
    if len(msgspec.json.encode(tags)) > TAGS_BYTES_MAX:
        raise BadParameterError(f"the tags of a principal may have at most {TAGS_BYTES_MAX} bytes as JSON")
    for key, value in tags.items():
        check_name("a tag key", key)
        if "'" in key:
            raise BadParameterError(f"the tag key {key} contains a single quote, so no policy could refer to it")
        values = value if isinstance(value, list) else [value]
        if not all(type(one) is str for one in values) and not all(map(_is_number, values)):
            raise BadParameterError(f"tag {key} must be a string, a 64-bit number, or a list of either")


def _is_number(value: Any) -> bool:
    return math.isfinite(value) if type(value) is float else type(value) is int and _INT64.min <= value <= _INT64.max


def convert_exactly(value: Any, field: FieldSchema) -> Any:
    """Return the value as the type of the field, or of its elements. Return None if that would change it."""
    kind = field.element_type if field.data_type is DataType.ARRAY else field.data_type
    if kind is DataType.TIMESTAMPTZ:
        return _format_instant(value)
    if not kind.is_number:
        return value if type(value) is (str if kind.is_string else bool) else None
    if not _is_number(value):
        return None
    if kind.is_integer:
        bounds = np.iinfo(NUMPY_DTYPES[kind])
        return int(value) if value == int(value) and bounds.min <= value <= bounds.max else None
    with np.errstate(over="ignore"):
        stored = float(np.array(value, NUMPY_DTYPES[kind]))
    return stored if stored == value else None


def _format_instant(value: Any) -> str | None:
    """Return an ISO 8601 time in UTC, or None if `value` is none or has no offset."""
    try:
        instant = datetime.fromisoformat(value)
        return None if instant.tzinfo is None else instant.astimezone(UTC).isoformat()
    except TypeError, ValueError, OverflowError:
        return None


# --- conditions -----------------------------------------------------------------------------------------------------
def condition_of(
    policies: Iterable[RowPolicy],
    action: RowAction,
    schema: CollectionSchema,
    principal: str,
    tags: Tags,
    *,
    writes: bool,
) -> RowCondition | None:
    """Return the condition on the rows that the action `writes`, or else on those that it reads or replaces.

    Return None if no policy applies. Raises SchemaChangedError if the policies are newer than the schema.
    """
    permissive: list[RowPredicate] = []
    restrictive: list[RowPredicate] = []
    for policy in policies:
        expression = policy.check if writes else policy.using
        if action in policy.actions and expression is not None:
            (restrictive if policy.is_restrictive else permissive).append(_resolve(expression, schema, principal, tags))
    return RowCondition(tuple(permissive), tuple(restrictive)) if permissive or restrictive else None


def _resolve(expression: PolicyExpression, schema: CollectionSchema, principal: str, tags: Tags) -> RowPredicate:
    """Return the predicate with its variable's values. A missing or mistyped tag makes it false, even if negated."""
    predicate = expression.predicate
    if not predicate.field_id:
        return predicate
    field = schema.field_by_id(predicate.field_id)
    if field is None:
        raise SchemaChangedError(schema.name)
    if not expression.uses_principal and not expression.tag:
        return predicate
    value = principal if expression.uses_principal else tags.get(expression.tag)
    if isinstance(value, list) != expression.takes_list:
        return _FALSE
    values = tuple(convert_exactly(one, field) for one in (value if isinstance(value, list) else [value]))
    return _FALSE if None in values else msgspec.structs.replace(predicate, values=values)


def check_principal(action: RowAction, principal: str, *, skips: bool, is_forced: bool) -> None:
    """Raise RowAccessDeniedError unless a request on a protected collection names a principal or may skip."""
    if skips and is_forced:
        raise RowAccessDeniedError(action, ": skip_rls is not allowed when rls.force is enabled")
    if not skips and not principal.strip():
        raise RowAccessDeniedError(action, ": rls_principal is required")


def no_policy_error(action: RowAction, *, writes: bool) -> RowAccessDeniedError:
    """Return the error for an action to which no policy applies."""
    return RowAccessDeniedError(action, f": no applicable {'check' if writes else 'using'} policies")
