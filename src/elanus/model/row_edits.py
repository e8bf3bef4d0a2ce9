"""Requests that change the rows which match a filter in place: updates and undeletes."""

from __future__ import annotations

from math import inf
from typing import Any

import msgspec

from elanus.model.requests import IncomingField, RowRequest


class EditRequest(RowRequest, frozen=True, kw_only=True):
    """An undelete of the rows that matched `as_of` a time, or else an update to `values`, which are one row's."""

    filter: str = ""
    templates: dict[str, Any] = {}
    partition: str = ""
    values: tuple[IncomingField, ...] = ()
    as_of: str = ""
    is_dry_run: bool = False
    timeout_s: float = inf
    """How long the client waits for the reply."""


class EditReply(msgspec.Struct, frozen=True, kw_only=True):
    """How many rows matched, and how many were written, or would be in a dry run. `timestamp` is the last write's."""

    matched_count: int
    written_count: int
    timestamp: int
    as_of: str = ""
    """The time of an undelete, also if the request gave a duration."""
