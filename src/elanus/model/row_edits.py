"""Requests that change the rows which match a filter in place: updates and undeletes."""

from __future__ import annotations

from math import inf
from typing import Any

import msgspec

from elanus.model.requests import IncomingField, RowRequest


class PathValue(msgspec.Struct, frozen=True):
    """The JSON `value` for a path of object keys and list indexes in a JSON field or the dynamic field."""

    field: str
    steps: tuple[str | int, ...]
    value: bytes


class EditRequest(RowRequest, frozen=True, kw_only=True):
    """An update to `values`, which are one row's, and to `path_values`; or an undelete.

    An undelete takes the rows that match `as_of` a time, or in the collection `source` of the same database, or both.
    """

    filter: str = ""
    templates: dict[str, Any] = {}
    partition: str = ""
    values: tuple[IncomingField, ...] = ()
    as_of: str = ""
    is_dry_run: bool = False
    timeout_s: float = inf
    """How long the client waits for the reply."""
    path_values: tuple[PathValue, ...] = ()
    source: str = ""
    authorized_source_id: int = 0
    """Like `authorized_id`, for the source."""

    @property
    def is_undelete(self) -> bool:
        return bool(self.as_of or self.source)


class EditReply(msgspec.Struct, frozen=True, kw_only=True):
    """How many rows matched, and how many were written, or would be in a dry run. `timestamp` is the last write's."""

    matched_count: int
    written_count: int
    timestamp: int
    as_of: str = ""
    """The time of an undelete, also if the request gave a duration."""
    is_by_keys: bool = False
    """Whether the filter was only a list of primary keys."""
