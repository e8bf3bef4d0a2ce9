"""Whoever sent a REST request, and the calls made for them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final, TypeAlias, TypeVar

import msgspec

from elanus.base.errors import Action, ElanusError
from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import run_weighed
from elanus.model.errors import CollectionNotFoundError
from elanus.model.requests import CollectionReply, CollectionRequest
from elanus.wire.status import missing_collection_text

T = TypeVar("T")
JSON_BYTE_US: Final = 0.02
"""Turning a byte of a body into values or columns, or a byte of columns into JSON."""

Perform: TypeAlias = Callable[[str, Any], Awaitable[Any]]
"""Makes the call of that name in `wire.table` with a request value, and gives the reply value."""


class RestError(ElanusError):
    """A refusal that only REST has."""

    code = 1801
    action = Action.FIX_REQUEST


class BadFormatError(RestError):
    """1801: the body is no JSON, or not of the right types."""

    def __init__(self, error: object) -> None:
        super().__init__(f"can only accept json format request, {error}")


class MissingError(RestError):
    """1802: something that has to be there."""

    code = 1802

    def __init__(self, error: object) -> None:
        super().__init__(f"missing required parameters, error: {error}")


class UnwritableRowsError(RestError):
    """1804: rows that cannot be written."""

    code = 1804

    def __init__(self, error: object) -> None:
        super().__init__(f"fail to deal the insert data, error: {error}")


class NoCollectionError(RestError):
    """100: a missing collection, in DescribeCollection's wording, which REST clients match on."""

    code = CollectionNotFoundError.code


class BadKeyError(RestError):
    """1806."""

    code = 1806

    def __init__(self, error: object) -> None:
        super().__init__(f"please check the primary key and its' type can only in [int, string], error: {error}")


Exchange: TypeAlias = Callable[[str, dict[str, Any], str], Awaitable[Any]]
"""Makes a call with a message of these fields and a database, and gives the answer's message."""


@dataclass(frozen=True, slots=True)
class RestCaller:
    """`body_bytes`: the size of the request. `database`: for requests that name none. `takes_int64`: whether 64-bit
    integers are sent as JSON numbers; as texts otherwise, for languages that would round them."""

    perform: Perform
    exchange: Exchange
    compute: Compute
    body_bytes: int
    database: str = ""
    takes_int64: bool = True

    def database_of(self, body: Any) -> str:
        """The request's own database, or the caller's."""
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

    async def converted(self, size_bytes: int, function: Callable[..., T], *arguments: Any) -> T:
        """`function(*arguments)`, which reads or writes that much JSON; off the event loop if it is much."""
        return await run_weighed(self.compute, JSON_BYTE_US * size_bytes, function, *arguments)


class RestAnswer(msgspec.Struct, kw_only=True):
    """An answer as it is written; what is unset is left out."""

    code: int = 0
    data: Any = msgspec.UNSET
    cost: int | msgspec.UnsetType = msgspec.UNSET
    topks: list[int] | msgspec.UnsetType = msgspec.UNSET
    agg_topks: list[int] | msgspec.UnsetType = msgspec.field(default=msgspec.UNSET, name="aggTopks")
    message: str | msgspec.UnsetType = msgspec.UNSET
