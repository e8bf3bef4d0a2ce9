"""`explain` and `why_not`, which diagnose a search or query on an Elanus server."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

import msgspec
from pymilvus.exceptions import MilvusException, ParamError

from elanus.base.telemetry.profile import Stage
from elanus.base.telemetry.profile_report import as_html, as_text
from elanus.client.read_bodies import choose_read, read_body
from elanus.client.route_client import describe_unserved
from elanus.model.errors import BadParameterError
from elanus.model.explain import Advice, WhyNot

if TYPE_CHECKING:
    from elanus.client.read_messages import ReadMessage

_NO_KEY: Final = object()


class Explanation(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """What a read returned and what it ran. It prints as a tree, and shows as a timeline in a notebook.

    `results` has the hits of all queries, or a query's rows, in the form of the REST API; `topks` has each query's
    number of hits, and `recalls` its recall if the search set `enable_recall_calculation`. `breakdown` has the
    milliseconds by stage name, which add up to `profile.duration_ms`.
    """

    operation: str
    results: Any
    topks: list[int]
    recalls: list[float]
    profile: Stage
    breakdown: dict[str, float]
    advice: tuple[Advice, ...]

    def __repr__(self) -> str:
        return as_text(self.profile, [one.message for one in self.advice])

    def _repr_html_(self) -> str:
        return as_html(self.profile, [one.message for one in self.advice])


class ExplainCalls:
    """The methods that `ElanusClient` inherits."""

    def _post(self, path: str, body: Mapping[str, Any], timeout: float | None = None) -> Any:
        raise NotImplementedError

    def _build_message(self, *read: Any) -> ReadMessage:
        raise NotImplementedError

    def explain(
        self, collection_name: str, data: Any = None, *, timeout: float | None = None, **arguments: Any
    ) -> Explanation:
        """Run a read, and return its results with the stages that it ran, their times, and advice.

        It takes the arguments of `search` (with `data` or `ids`), of `hybrid_search` (with `reqs` and `ranker`), or
        else of `query`. Raises MilvusException as those do.
        """
        diagnosis = _Diagnosis(collection_name, {"data": data, **arguments}, timeout)
        return msgspec.convert(diagnosis.run(self), Explanation)

    def why_not(
        self, collection_name: str, data: Any = None, *, id: int | str, timeout: float | None = None, **arguments: Any
    ) -> WhyNot:
        """Run a search of one query, and return why it does not return the row with the primary key `id`.

        It takes the arguments of `search`. Raises MilvusException as that does.
        """
        diagnosis = _Diagnosis(collection_name, {"data": data, **arguments}, timeout, id)
        return msgspec.convert(diagnosis.run(self), WhyNot)


class AsyncExplainCalls:
    """The methods that `AsyncElanusClient` inherits."""

    async def _post(self, path: str, body: Mapping[str, Any], timeout: float | None = None) -> Any:
        raise NotImplementedError

    async def _build_message(self, *read: Any) -> ReadMessage:
        raise NotImplementedError

    async def explain(
        self, collection_name: str, data: Any = None, *, timeout: float | None = None, **arguments: Any
    ) -> Explanation:
        """Run a read and return its profile, like `ElanusClient.explain`."""
        diagnosis = _Diagnosis(collection_name, {"data": data, **arguments}, timeout)
        return msgspec.convert(await diagnosis.run_async(self), Explanation)

    async def why_not(
        self, collection_name: str, data: Any = None, *, id: int | str, timeout: float | None = None, **arguments: Any
    ) -> WhyNot:
        """Return why a search does not return a row, like `ElanusClient.why_not`."""
        diagnosis = _Diagnosis(collection_name, {"data": data, **arguments}, timeout, id)
        return msgspec.convert(await diagnosis.run_async(self), WhyNot)


class _Diagnosis:
    """A call of `explain`, or of `why_not` for the row with the primary key `key`.

    The server gets the message that pymilvus builds for the read. The arguments are translated to a REST body instead
    if the server is of 0.7.0 or older, or if the read refuses a value. Those releases took some, such as `limit=0`.
    """

    def __init__(
        self, collection_name: str, arguments: Mapping[str, Any], timeout: float | None, key: object = _NO_KEY
    ) -> None:
        self._collection_name = collection_name
        self._arguments = {name: value for name, value in arguments.items() if value is not None}
        self._read = choose_read(self._arguments)
        self._timeout = timeout
        self._path = "/elanus/explain" if key is _NO_KEY else "/elanus/why_not"
        self._members = {} if key is _NO_KEY else {"id": key}
        if key is not _NO_KEY and self._read != "search":
            raise ParamError(message="why_not explains a search: pass one query in data or ids")

    def run(self, client: ExplainCalls) -> Any:
        """Return the `data` of the server's response."""
        message = None
        try:
            message = client._build_message(self._read, self._collection_name, self._arguments, self._timeout)
            return client._post(*self._route_message(message), self._timeout)
        except MilvusException as error:
            translated = self._translate(error, is_built=message is not None)
        return client._post(*translated, self._timeout)

    async def run_async(self, client: AsyncExplainCalls) -> Any:
        """Like `run`."""
        message = None
        try:
            message = await client._build_message(self._read, self._collection_name, self._arguments, self._timeout)
            return await client._post(*self._route_message(message), self._timeout)
        except MilvusException as error:
            translated = self._translate(error, is_built=message is not None)
        return await client._post(*translated, self._timeout)

    def _route_message(self, message: ReadMessage) -> tuple[str, dict[str, Any]]:
        body = {
            "collectionName": self._collection_name,
            "message": message.encoded,
            # An older pymilvus leaves these two out of its message.
            "rlsPrincipal": self._arguments.get("rls_principal", ""),
            "skipRls": self._arguments.get("skip_rls", False),
        }
        return f"{self._path}/message", body | (self._members or {"method": message.method})

    def _translate(self, error: MilvusException, *, is_built: bool) -> tuple[str, dict[str, Any]]:
        """Return the path and the body to try after an error of pymilvus or the server. Raises it if there are none."""
        is_old_server = describe_unserved(f"{self._path}/message", HTTPStatus.NOT_FOUND) in error.message
        is_bad_value = not is_built or error.code == BadParameterError.code
        if not is_old_server and not is_bad_value:
            raise error
        try:
            route, body = read_body(self._collection_name, self._arguments)
        except ParamError as refusal:
            if is_old_server:
                raise ParamError(message=f"{refusal.message}. Upgrade the server to explain this read") from None
            raise error from None
        return self._path if self._members else f"{self._path}/{route}", body | self._members
