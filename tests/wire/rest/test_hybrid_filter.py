"""A filter beside `search` restricts every search of a hybrid search, through REST and through `elanus search`."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from itertools import accumulate
from pathlib import Path
from typing import Any

import pytest

from elanus.app.cli import main
from elanus.expr.errors import FilterError
from elanus.expr.parsing.lexer import tokenize
from elanus.model.errors import BadParameterError
from elanus.model.filter_joining import TemplatedFilter, join_filters
from tests.wire.rest.rest_client import RestClient

pytestmark = pytest.mark.slow
KEYS = range(10)
Search = Callable[[dict[str, Any], dict[str, Any]], list[int] | None]


@pytest.fixture(scope="module", autouse=True)
def _notes(address: str) -> None:
    rest = RestClient(address)
    rest.data("collections/create", collectionName="notes", dimension=2, params={"consistencyLevel": "Strong"})
    notes = [{"id": key, "vector": [1, key], "owner": "ab"[key % 2], "tag": "{x}"} for key in KEYS]
    rest.data("entities/insert", collectionName="notes", data=notes)


@pytest.fixture(params=["rest", "command"])
def search(request: pytest.FixtureRequest, address: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Search:
    """Returns the sorted keys for the members beside and within a search, or None if it is refused."""

    def run(beside: dict[str, Any], within: dict[str, Any]) -> list[int] | None:
        searches = [{"data": [vector], "annsField": "vector", "limit": 10, **within} for vector in ([1, 0], [0, 1])]
        body = {"collectionName": "notes", "search": searches, "rerank": {"strategy": "rrf"}, "limit": 10, **beside}
        if request.param == "rest":
            response = RestClient(address).ask("entities/hybrid_search", **body)
            assert response["code"] in (0, 1100), response
            return None if response["code"] else sorted(int(hit["id"]) for hit in response["data"])
        (tmp_path / "body.json").write_text(json.dumps(body))
        try:
            main(["search", "notes", "--from", f"http://{address}", "--body", str(tmp_path / "body.json"), "--json"])
        except SystemExit as refusal:
            if refusal.code:
                return None
        return sorted(int(hit["id"]) for hit in json.loads(capsys.readouterr().out))

    return run


def member(text: str, **values: Any) -> dict[str, Any]:
    return {"filter": text, "exprParams": values}


@pytest.mark.parametrize(
    ("beside", "within", "expected"),
    [
        (member("owner == 'a'"), {}, [0, 2, 4, 6, 8]),
        (member("id < 2 or id > 7"), member("owner == 'a' or id == 1"), [0, 1, 8]),
        (member("owner == { x } and tag == '{x}'", x="b"), member("id < {x}", x=4), [1, 3]),
        (member("id > {x}", x=5), member("id < {shared_0}", shared_0=8), [6, 7]),
        (member("owner == {x}", x="a"), member("tag != {x}"), None),
        (member("owner == {x}"), member("id >= 0", x="a"), None),
        (member("owner == {x}"), {"exprParams": {"x": "a"}}, None),
        (member("owner == 'a'"), member("id < 0) or (id >= 0"), None),
    ],
)
def test_both_filters_apply_each_with_its_own_values(
    search: Search, beside: dict[str, Any], within: dict[str, Any], expected: list[int] | None
) -> None:
    assert search(beside, within) == expected


def test_an_element_filter_stays_the_last_operand() -> None:
    plain, elements = TemplatedFilter("id > 0", {}), TemplatedFilter("element_filter(parts, $[size] > 1)", {})
    expected = "(id > 0) and (element_filter(parts, $[size] > 1))"
    assert join_filters(plain, elements).text == join_filters(elements, plain).text == expected


def test_joining_sees_the_parentheses_that_the_lexer_sees() -> None:
    rng, pieces = random.Random(0), ["(", ")", '"', "'", "\\", "r", "or", " ", "a", "1 "]
    outcomes = set()
    for _ in range(20_000):
        text = "a" + "".join(rng.choices(pieces, k=rng.randrange(9)))
        try:
            depths = list(accumulate((token.kind == "(") - (token.kind == ")") for token in tokenize(text)))
        except FilterError:
            continue
        try:
            is_joined = bool(join_filters(TemplatedFilter("b", {}), TemplatedFilter(text, {})))
        except BadParameterError:
            is_joined = False
        assert is_joined == (min(depths) == depths[-1] == 0), text
        outcomes.add(is_joined)
    assert outcomes == {True, False}


@pytest.mark.parametrize("limit", [{}, {"limit": None}])
def test_a_search_without_a_limit_reaches_the_end_of_the_page(address: str, limit: dict[str, Any]) -> None:
    rest, name = RestClient(address), f"deep_{len(limit)}"
    rest.data("collections/create", collectionName=name, dimension=2, params={"consistencyLevel": "Strong"})
    rest.data("entities/insert", collectionName=name, data=[{"id": key, "vector": [1, key]} for key in range(130)])
    search = {"data": [[1, 0]], "annsField": "vector", **limit}
    hits = rest.data(
        "entities/hybrid_search", collectionName=name, search=[search], rerank={"strategy": "rrf"}, limit=20, offset=100
    )
    assert len(hits) == 20
