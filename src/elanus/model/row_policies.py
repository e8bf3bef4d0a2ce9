"""Row-level security as values: policies, the tags of principals, the conditions that they yield, and the requests.

A *principal* is the name of an end user that a trusted application sends with a request. It is not the logged-in user.
"""

from __future__ import annotations

from enum import IntEnum, StrEnum
from typing import Any, Final

import msgspec

from elanus.base.errors import Action, ElanusError
from elanus.model.requests import CollectionRequest

type Tags = dict[str, Any]
"""A principal's tags. Each is a string, a number, or a list of only strings or only numbers."""


class RowAction(IntEnum):
    """The kinds of request to which a policy can apply, numbered as on the wire."""

    QUERY = 0
    SEARCH = 1
    INSERT = 2
    DELETE = 3
    UPSERT = 4
    QUERY_ITERATOR = 5
    SEARCH_ITERATOR = 6
    HYBRID_SEARCH = 7

    @property
    def label(self) -> str:
        """The name in messages and in REST bodies, such as `hybrid_search`."""
        return self.name.lower()


class RowOperator(StrEnum):
    """How a predicate compares a field with its values."""

    IN = "in"
    CONTAINS_ANY = "array_contains_any"
    CONTAINS_ALL = "array_contains_all"


class RowPredicate(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A test of one field against `values`. A null passes neither it nor its negation.

    Field 0 stands for the constant true, or false if negated.
    """

    field_id: int = 0
    operator: RowOperator = RowOperator.IN
    values: tuple[Any, ...] = ()
    is_negated: bool = False


class PolicyExpression(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A policy's `text`, and its parsed form.

    With `uses_principal` or a `tag`, the predicate's values are the principal's name or that tag, which must be a list
    exactly if `takes_list` is set.
    """

    text: str
    predicate: RowPredicate = RowPredicate()
    uses_principal: bool = False
    tag: str = ""
    takes_list: bool = False


class RowPolicy(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A policy. `using` is for the stored rows that a request reads or replaces, and `check` for those it writes."""

    name: str
    actions: tuple[RowAction, ...]
    using: PolicyExpression | None = None
    check: PolicyExpression | None = None
    is_restrictive: bool = False
    description: str = ""
    created_ms: int = 0

    @property
    def field_ids(self) -> set[int]:
        """The ids of the fields that the policy reads."""
        return {one.predicate.field_id for one in (self.using, self.check) if one is not None}


class RowCondition(msgspec.Struct, frozen=True, omit_defaults=True):
    """The rows that pass one of `any_of` and all of `all_of`; if `is_inverted`, all the other rows."""

    any_of: tuple[RowPredicate, ...] = ()
    all_of: tuple[RowPredicate, ...] = ()
    is_inverted: bool = False

    def encode(self) -> bytes:
        """Return the form that reads and import tasks carry, which is also a cache key."""
        return msgspec.msgpack.encode(self)


EVERY_ROW: Final = RowCondition((RowPredicate(),))


class RowAccess(msgspec.Struct, frozen=True, kw_only=True):
    """What decides one principal's access to a collection. It is at least as new as the coordinator's `version`."""

    version: int
    is_enabled: bool
    is_forced: bool
    policies: tuple[RowPolicy, ...]
    tags: Tags


# --- requests -------------------------------------------------------------------------------------------------------
class RowPolicyRequest(CollectionRequest, frozen=True, kw_only=True):
    """A request about one policy."""

    name: str


class PutRowPolicyRequest(RowPolicyRequest, frozen=True, kw_only=True):
    """Creates a policy, or `replaces` an existing one."""

    actions: tuple[RowAction, ...]
    using: str = ""
    check: str = ""
    is_restrictive: bool = False
    description: str = ""
    replaces: bool = False


class PrincipalRequest(CollectionRequest, frozen=True, kw_only=True):
    """A request about one principal's tags."""

    principal: str


class SetTagsRequest(PrincipalRequest, frozen=True, kw_only=True):
    """Adds or overwrites these tags, and keeps the others."""

    tags: Tags


class DeleteTagsRequest(PrincipalRequest, frozen=True, kw_only=True):
    """Deletes these tags, or all if `keys` is empty."""

    keys: tuple[str, ...] = ()


# --- errors ---------------------------------------------------------------------------------------------------------
class RowAccessDeniedError(ElanusError):
    """Row-level security denies the request. Nothing was done."""

    code = 1401
    action = Action.FIX_REQUEST

    def __init__(self, action: RowAction, reason: str) -> None:
        super().__init__(f"{action.label} operation denied by RLS{reason}: privilege not permitted")


class RowSecurityLimitError(ElanusError):
    """A collection has too many row policies, or a principal too many tags."""

    code = 9
    action = Action.FIX_REQUEST

    def __init__(self, what: str, limit: int) -> None:
        super().__init__(f"quota exceeded[reason=the number of {what} has reached the limit of {limit}]")
