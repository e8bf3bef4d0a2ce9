"""The `grpc` tokenizer against a real server: tokens, offsets and errors."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from elanus.model.errors import BadParameterError, FunctionUnavailableError
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType
from elanus.text.analyzer import make_analyzer
from elanus.text.errors import AnalyzerError
from elanus.text.fields import check_text_fields
from elanus.text.grpc_tokenizer import CALLS_MAX, TokenizerAllowlist
from tests.support.tokenizer_server import TokenizerServer, tokenizing


@pytest.fixture(scope="module")
def server() -> Iterator[TokenizerServer]:
    with tokenizing() as server:
        before, TokenizerAllowlist.allowed = TokenizerAllowlist.allowed, frozenset({server.origin})
        yield server
        TokenizerAllowlist.allowed = before


def described(server: TokenizerServer, **how: Any) -> dict[str, Any]:
    return {"tokenizer": {"type": "grpc", "endpoint": server.origin, **how}, "filter": ["lowercase"]}


def test_remote_server_tokenizes_texts(server: TokenizerServer) -> None:
    texts = ["Ünter 9 Häuser", "", *(f"Text {'ab'[number % 2]}" for number in range(2 * CALLS_MAX))]
    tokens = make_analyzer(described(server)).tokens(texts)
    terms, numbers = tokens.terms.to_pylist(), tokens.term_numbers.tolist()
    assert [terms[number] for number in numbers] == ["ünter", "häuser", *("text", "a", "text", "b") * CALLS_MAX]
    assert tokens.starts[:2].tolist() == [0, 9]
    assert tokens.ends[:2].tolist() == [6, 16]
    assert tokens.positions[:4].tolist() == [0, 1, 0, 1]
    assert tokens.offsets[:4].tolist() == [0, 2, 2, 4]
    digits = described(server, parameters=[{"key": "pattern", "values": [r"\d+"]}])
    assert make_analyzer(digits).tokens(["a 12 b 3"]).terms.to_pylist() == ["12", "3"]


@pytest.mark.parametrize(
    ("text", "message"),
    [("down", "returned UNAVAILABLE: not now"), ("mad", "offsets lie outside its text")],
)
def test_tokenizer_failure_is_an_error_not_an_empty_text(server: TokenizerServer, text: str, message: str) -> None:
    with pytest.raises(FunctionUnavailableError, match=message):
        make_analyzer(described(server)).tokens(["well", text])


@pytest.mark.parametrize(
    ("how", "message"),
    [
        ({"endpoint": None}, "must set endpoint"),
        ({"endpoint": "127.0.0.1:1"}, "is not an address such as"),
        (
            {"endpoint": "http://127.0.0.1:1"},
            "setting models.tokenizers of the server does not list http://127.0.0.1:1",
        ),
        ({"parameters": {}}, "parameters must be array"),
        ({"parameters": [{"key": "k"}]}, "grpc tokenizer values of k should be array"),
        ({"tls": {"ca_cert": "/etc/passwd"}}, "files for tls cannot be named"),
    ],
)
def test_invalid_configurations_are_rejected(server: TokenizerServer, how: dict[str, Any], message: str) -> None:
    with pytest.raises(AnalyzerError) as caught:
        make_analyzer(described(server, **how))
    assert message in caught.value.message


def test_text_match_fields_cannot_use_remote_tokenizer(server: TokenizerServer) -> None:
    languages = {"type": "language_identifier", "analyzers": {"default": described(server)}}
    for params in (described(server), {"tokenizer": languages}):
        made = {"enable_analyzer": "true", "analyzer_params": json.dumps(params)}
        field = FieldSchema(100, "text", DataType.VARCHAR, type_params=made)
        check_text_fields(CollectionSchema("c", (field,)))
        matched = FieldSchema(100, "text", DataType.VARCHAR, type_params=made | {"enable_match": "true"})
        with pytest.raises(BadParameterError, match="filters cannot wait"):
            check_text_fields(CollectionSchema("c", (matched,)))
