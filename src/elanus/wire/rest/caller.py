"""The per-request context of REST handlers, and the errors and response envelope of the REST API."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from elanus.base.errors import Action, ElanusError
from elanus.base.process.worker_pool import WorkerPool
from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import run_or_offload
from elanus.model.errors import CollectionNotFoundError
from elanus.model.requests import CollectionReply, CollectionRequest
from elanus.wire.request_size import Estimate
from elanus.wire.rpc_spec import Call
from elanus.wire.status import missing_collection_text

JSON_BYTE_US: Final = 0.02
"""Cost per byte of converting JSON to values or columns, or back."""

type Perform = Callable[[str, Any], Awaitable[Any]]
"""Runs the named call of `wire.rpc_table` on a request value and returns the reply value."""


class RestError(ElanusError):
    """Base class of the errors that only the REST API has."""

    code = 1801
    action = Action.FIX_REQUEST


class BadFormatError(RestError):
    """Code 1801: the body is not JSON, or has the wrong types."""

    def __init__(self, error: object) -> None:
        super().__init__(f"can only accept json format request, {error}")


class MissingError(RestError):
    """Code 1802: a required parameter is missing."""

    code = 1802

    def __init__(self, error: object) -> None:
        super().__init__(f"missing required parameters, error: {error}")


class UnwritableRowsError(RestError):
    """Code 1804: the rows cannot be converted to the collection's fields."""

    code = 1804

    def __init__(self, error: object) -> None:
        super().__init__(f"fail to deal the insert data, error: {error}")


class NoCollectionError(RestError):
    """100: a missing collection, in DescribeCollection's wording, which REST clients match on."""

    code = CollectionNotFoundError.code


class BadKeyError(RestError):
    """Code 1806: a primary key is invalid."""

    code = 1806

    def __init__(self, error: object) -> None:
        super().__init__(f"please check the primary key and its' type can only in [int, string], error: {error}")


type Exchange = Callable[[str, dict[str, Any], str], Awaitable[Any]]
"""Runs the named call on a request message with these fields, in a database, and returns the response message."""
type Make = Callable[[Call, Any], Awaitable[Any]]
"""Like `Perform`, for a call that is not in the table; see `rpc_spec.internal_call`."""
type Claim = Callable[[bytes, Estimate], Awaitable[AbstractContextManager[None]]]
"""`request_size.claim_decoding` in this process."""


@dataclass(frozen=True, slots=True)
class RestCaller:
    """The context of one REST request.

    `body_bytes` is the request's size. `database` applies if the body names none. If `takes_int64` is false, 64-bit
    integers are returned as strings, for languages that would round them.
    """

    perform: Perform
    exchange: Exchange
    compute: Compute
    body_bytes: int
    database: str
    takes_int64: bool
    make: Make
    workers: WorkerPool | None
    """Runs the console's jobs; None if the console is turned off."""
    idempotency_key: str
    timeout_s: float
    claim: Claim

    def database_of(self, body: Any) -> str:
        """Return the body's database, or else the header's."""
        return str(body.db_name) or self.database

    def id_of(self, number: int) -> int | str:
        """Return a 64-bit id as the client wants it: as a string if it would round a JSON number."""
        return number if self.takes_int64 else str(number)

    async def describe(self, body: Any) -> CollectionReply:
        """Describe the collection that `body` names. Raises NoCollectionError if it does not exist."""
        request = CollectionRequest(database=self.database_of(body), collection=body.collection_name)
        try:
            reply: CollectionReply = await self.perform("DescribeCollection", request)
        except CollectionNotFoundError as error:
            raise NoCollectionError(missing_collection_text(request)) from error
        return reply

    async def converted[T](self, size_bytes: int, function: Callable[..., T], *arguments: Any) -> T:
        """Run a conversion of `size_bytes` of JSON, off the event loop if it is large."""
        return await run_or_offload(self.compute, JSON_BYTE_US * size_bytes, function, *arguments)


class RestResponse(msgspec.Struct, kw_only=True):
    """The JSON envelope of a response. Unset members are omitted."""

    code: int = 0
    data: Any = msgspec.UNSET
    cost: int | msgspec.UnsetType = msgspec.UNSET
    topks: list[int] | msgspec.UnsetType = msgspec.UNSET
    recalls: list[float] | msgspec.UnsetType = msgspec.UNSET
    agg_topks: list[int] | msgspec.UnsetType = msgspec.field(default=msgspec.UNSET, name="aggTopks")
    message: str | msgspec.UnsetType = msgspec.UNSET
    warnings: list[str] | msgspec.UnsetType = msgspec.UNSET
