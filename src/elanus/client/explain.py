"""`explain` and `why_not`, which diagnose a search or query on an Elanus server."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
from pymilvus.exceptions import ParamError

from elanus.base.telemetry.profile import Stage
from elanus.base.telemetry.profile_report import as_html, as_text
from elanus.client.read_bodies import read_body
from elanus.model.explain import Advice, WhyNot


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

    def explain(
        self, collection_name: str, data: Any = None, *, timeout: float | None = None, **arguments: Any
    ) -> Explanation:
        """Run a read, and return its results with the stages that it ran, their times, and advice.

        It takes the arguments of `search` (with `data` or `ids`), of `hybrid_search` (with `reqs` and `ranker`), or
        else of `query`. Raises MilvusException as those do.
        """
        return msgspec.convert(self._post(*_explain_call(collection_name, data, arguments), timeout), Explanation)

    def why_not(
        self, collection_name: str, data: Any = None, *, id: int | str, timeout: float | None = None, **arguments: Any
    ) -> WhyNot:
        """Run a search of one query, and return why it does not return the row with the primary key `id`.

        It takes the arguments of `search`. Raises MilvusException as that does.
        """
        return msgspec.convert(self._post(*_why_not_call(collection_name, data, id, arguments), timeout), WhyNot)


class AsyncExplainCalls:
    """The methods that `AsyncElanusClient` inherits."""

    async def _post(self, path: str, body: Mapping[str, Any], timeout: float | None = None) -> Any:
        raise NotImplementedError

    async def explain(
        self, collection_name: str, data: Any = None, *, timeout: float | None = None, **arguments: Any
    ) -> Explanation:
        """Run a read and return its profile, like `ElanusClient.explain`."""
        return msgspec.convert(await self._post(*_explain_call(collection_name, data, arguments), timeout), Explanation)

    async def why_not(
        self, collection_name: str, data: Any = None, *, id: int | str, timeout: float | None = None, **arguments: Any
    ) -> WhyNot:
        """Return why a search does not return a row, like `ElanusClient.why_not`."""
        return msgspec.convert(await self._post(*_why_not_call(collection_name, data, id, arguments), timeout), WhyNot)


def _explain_call(collection_name: str, data: Any, arguments: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    route, body = read_body(collection_name, {"data": data, **arguments})
    return f"/elanus/explain/{route}", body


def _why_not_call(
    collection_name: str, data: Any, key: int | str, arguments: Mapping[str, Any]
) -> tuple[str, dict[str, Any]]:
    route, body = read_body(collection_name, {"data": data, **arguments})
    if route != "search":
        raise ParamError(message="why_not explains a search: pass one query in data or ids")
    return "/elanus/why_not", body | {"id": key}
