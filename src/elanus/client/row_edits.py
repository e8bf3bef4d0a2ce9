"""`update` and `undelete`, which change rows in place on an Elanus server."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final, TypedDict

from pymilvus.exceptions import ParamError

from elanus.model.errors import BadParameterError
from elanus.model.history import format_as_of

TIMEOUT_S: Final = 3600.0
"""The longest that the server allows a REST call."""


class EditResult(TypedDict):
    """How many rows matched the filter, and how many were written, or would be in a dry run."""

    matched: int
    written: int


class EditCalls:
    """The methods that `ElanusClient` inherits."""

    def _edit_rows(self, path: str, body: Mapping[str, Any], timeout: float) -> Any:
        raise NotImplementedError

    def update(
        self,
        collection_name: str,
        filter: str,
        set: Mapping[str, Any],
        *,
        filter_params: Mapping[str, Any] | None = None,
        partition_name: str = "",
        dry_run: bool = False,
        rls_principal: str = "",
        skip_rls: bool = False,
        timeout: float | None = None,
    ) -> EditResult:
        """Give the rows that match the filter the values in `set`. They keep their keys, partitions and other fields.

        A name in `set` may be a JSON path, spelled as in a filter.
        Raises MilvusException. Some rows may have been written then, and the call is safe to repeat.
        """
        body = _body(collection_name, filter, filter_params, partition_name, dry_run, rls_principal, skip_rls)
        body["set"] = dict(set)
        return _result(self._edit_rows("/elanus/update", body, timeout or TIMEOUT_S))

    def undelete(
        self,
        collection_name: str,
        filter: str = "",
        *,
        as_of: datetime | str | float | None = None,
        source: str = "",
        filter_params: Mapping[str, Any] | None = None,
        partition_name: str = "",
        dry_run: bool = False,
        rls_principal: str = "",
        skip_rls: bool = False,
        timeout: float | None = None,
    ) -> EditResult:
        """Bring back the rows that matched the filter `as_of` a time, unless a row has their key now.

        `as_of` is a `datetime`, an ISO 8601 string, Unix seconds, or a duration such as "10m". With `source`, the rows
        come from that collection, such as a restored one. Raises MilvusException as `update` does.
        """
        body = _body(collection_name, filter, filter_params, partition_name, dry_run, rls_principal, skip_rls)
        body |= _origin(as_of, source)
        return _result(self._edit_rows("/elanus/undelete", body, timeout or TIMEOUT_S))


class AsyncEditCalls:
    """The methods that `AsyncElanusClient` inherits."""

    async def _edit_rows(self, path: str, body: Mapping[str, Any], timeout: float) -> Any:
        raise NotImplementedError

    async def update(
        self,
        collection_name: str,
        filter: str,
        set: Mapping[str, Any],
        *,
        filter_params: Mapping[str, Any] | None = None,
        partition_name: str = "",
        dry_run: bool = False,
        rls_principal: str = "",
        skip_rls: bool = False,
        timeout: float | None = None,
    ) -> EditResult:
        """Set fields of the matching rows, like `ElanusClient.update`."""
        body = _body(collection_name, filter, filter_params, partition_name, dry_run, rls_principal, skip_rls)
        body["set"] = dict(set)
        return _result(await self._edit_rows("/elanus/update", body, timeout or TIMEOUT_S))

    async def undelete(
        self,
        collection_name: str,
        filter: str = "",
        *,
        as_of: datetime | str | float | None = None,
        source: str = "",
        filter_params: Mapping[str, Any] | None = None,
        partition_name: str = "",
        dry_run: bool = False,
        rls_principal: str = "",
        skip_rls: bool = False,
        timeout: float | None = None,
    ) -> EditResult:
        """Bring back deleted rows, like `ElanusClient.undelete`."""
        body = _body(collection_name, filter, filter_params, partition_name, dry_run, rls_principal, skip_rls)
        body |= _origin(as_of, source)
        return _result(await self._edit_rows("/elanus/undelete", body, timeout or TIMEOUT_S))


def _body(
    collection: str,
    filter: str,
    filter_params: Mapping[str, Any] | None,
    partition: str,
    dry_run: bool,
    principal: str,
    skip_rls: bool,
) -> dict[str, Any]:
    return {
        "collectionName": collection,
        "filter": filter,
        "exprParams": dict(filter_params or {}),
        "partitionName": partition,
        "dryRun": dry_run,
        "rlsPrincipal": principal,
        "skipRls": skip_rls,
    }


def _origin(as_of: datetime | str | float | None, source: str) -> dict[str, str]:
    """Return the members that say where an undelete finds its rows."""
    members = {"source": source} if source else {}
    if as_of is None:
        if not source:
            raise ParamError(message="undelete needs as_of or source")
        return members
    try:
        return members | {"asOf": format_as_of(as_of)}
    except BadParameterError as error:
        raise ParamError(message=error.message) from None


def _result(reply: Mapping[str, Any]) -> EditResult:
    return EditResult(matched=reply["matched"], written=reply["written"])
