"""The request and response formats of each reranking provider."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import msgspec

from elanus.base.parse_int import parse_int64
from elanus.functions.providers.embedding import huggingface_endpoint, tei_truncation
from elanus.functions.providers.endpoint import Endpoint, ProviderConfig, without_empty
from elanus.model.errors import RequestError

IndexedScores: TypeAlias = list[tuple[int, float]]
"""Pairs of a text's index in the request and its score."""


@dataclass(frozen=True, slots=True)
class RankingForm:
    """A provider's reranking API. `body` builds a request from a query and texts; `scores` parses a response."""

    endpoint: Endpoint
    body: Callable[[str, Sequence[str]], object]
    scores: Callable[[bytes], IndexedScores]


class _Item(msgspec.Struct):
    index: int
    relevance_score: float


class _Results(msgspec.Struct):
    results: list[_Item]


class _Data(msgspec.Struct):
    data: list[_Item]


class _Output(msgspec.Struct):
    output: _Results


class _TeiItem(msgspec.Struct):
    index: int
    score: float


def _result_scores(answer: bytes) -> IndexedScores:
    return _indexed_scores(msgspec.json.decode(answer, type=_Results).results)


def _indexed_scores(items: Sequence[_Item]) -> IndexedScores:
    return [(item.index, item.relevance_score) for item in items]


def _plain(wanted: ProviderConfig, endpoint: Endpoint, **more: Any) -> RankingForm:
    """Return the common format: `query` and `documents` in the request, and `results` in the response."""
    fixed = without_empty({"model": wanted.model, **more})
    return RankingForm(endpoint, lambda query, texts: {**fixed, "query": query, "documents": texts}, _result_scores)


def _number(wanted: ProviderConfig, name: str) -> int | None:
    return wanted.params.count(name, 1) if wanted.params.text(name) else None


def _vllm(wanted: ProviderConfig) -> RankingForm:
    truncation = wanted.params.text("truncate_prompt_tokens")
    token_count = parse_int64(truncation)
    if truncation and token_count is None:
        raise RequestError(f"Rerank params error, truncate_prompt_tokens: {truncation} is not a number")
    more = {"truncate_prompt_tokens": token_count} if truncation else {}
    return _plain(wanted, _hosted(wanted, "/v1/rerank"), **more)


def _tei(wanted: ProviderConfig) -> RankingForm:
    fixed = tei_truncation(wanted)

    def scores(answer: bytes) -> IndexedScores:
        return [(item.index, item.score) for item in msgspec.json.decode(answer, type=list[_TeiItem])]

    return RankingForm(
        _hosted(wanted, "/rerank"), lambda query, texts: {**fixed, "query": query, "texts": texts}, scores
    )


def _hosted(wanted: ProviderConfig, target: str) -> Endpoint:
    """Return the endpoint of a self-hosted server, which must be configured."""
    if not wanted.named_address:
        raise RequestError("rerank function lost params endpoint: [] is not a valid http/https link")
    return wanted.endpoint(wanted.address_named(target), _batch(wanted, 32), wanted.optional_key())


def _batch(wanted: ProviderConfig, most: int) -> int:
    return wanted.params.count("max_client_batch_size", most)


def _cohere(wanted: ProviderConfig) -> RankingForm:
    address, key = wanted.address("https://api.cohere.com/v2/rerank"), wanted.key("MILVUS_COHERE_API_KEY")
    endpoint = wanted.endpoint(address, _batch(wanted, 128), key)
    return _plain(wanted, endpoint, max_tokens_per_doc=_number(wanted, "max_tokens_per_doc"))


def _siliconflow(wanted: ProviderConfig) -> RankingForm:
    address, key = wanted.address("https://api.siliconflow.cn/v1/rerank"), wanted.key("MILVUS_SILICONFLOW_API_KEY")
    more = {name: _number(wanted, name) for name in ("max_chunks_per_doc", "overlap_tokens")}
    return _plain(wanted, wanted.endpoint(address, _batch(wanted, 128), key), **more)


def _voyageai(wanted: ProviderConfig) -> RankingForm:
    address, key = wanted.address("https://api.voyageai.com/v1/rerank"), wanted.key("MILVUS_VOYAGEAI_API_KEY")
    truncation = wanted.params.truth("truncation", default=True)

    def body(query: str, texts: Sequence[str]) -> object:
        return {"model": wanted.model, "query": query, "documents": texts, "truncation": truncation}

    endpoint = wanted.endpoint(address, _batch(wanted, 128), key)
    return RankingForm(endpoint, body, lambda answer: _indexed_scores(msgspec.json.decode(answer, type=_Data).data))


def _ali(wanted: ProviderConfig) -> RankingForm:
    address = wanted.address("https://dashscope.aliyuncs.com/api/v1/services/rerank/text-rerank/text-rerank")
    endpoint = wanted.endpoint(address, _batch(wanted, 128), wanted.key("MILVUS_DASHSCOPE_API_KEY"))

    def body(query: str, texts: Sequence[str]) -> object:
        return {"model": wanted.model, "input": {"query": query, "documents": texts}}

    return RankingForm(
        endpoint, body, lambda answer: _indexed_scores(msgspec.json.decode(answer, type=_Output).output.results)
    )


def _huggingface(wanted: ProviderConfig) -> RankingForm:
    def body(query: str, texts: Sequence[str]) -> object:
        return {"inputs": {"source_sentence": query, "sentences": texts}}

    endpoint = huggingface_endpoint(wanted, "sentence-similarity", 32)
    return RankingForm(endpoint, body, lambda answer: list(enumerate(msgspec.json.decode(answer, type=list[float]))))


FORMS: Final[Mapping[str, Callable[[ProviderConfig], RankingForm]]] = {
    "vllm": _vllm,
    "tei": _tei,
    "siliconflow": _siliconflow,
    "cohere": _cohere,
    "voyageai": _voyageai,
    "ali": _ali,
    "huggingface": _huggingface,
}
