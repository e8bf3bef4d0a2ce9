"""The request and response formats of each reranking provider."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from elanus.base.parse_int import parse_int64
from elanus.functions.providers.embedding import huggingface_endpoint, tei_truncation
from elanus.functions.providers.endpoint import Endpoint, ProviderConfig, without_empty
from elanus.model.errors import RequestError

type IndexedScores = list[tuple[int, float]]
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


def _result_scores(response: bytes) -> IndexedScores:
    return _indexed_scores(msgspec.json.decode(response, type=_Results).results)


def _indexed_scores(items: Sequence[_Item]) -> IndexedScores:
    return [(item.index, item.relevance_score) for item in items]


def _plain(config: ProviderConfig, endpoint: Endpoint, **more: Any) -> RankingForm:
    """Return the common format: `query` and `documents` in the request, and `results` in the response."""
    fixed = without_empty({"model": config.model, **more})
    return RankingForm(endpoint, lambda query, texts: {**fixed, "query": query, "documents": texts}, _result_scores)


def _number(config: ProviderConfig, name: str) -> int | None:
    return config.params.count(name, 1) if config.params.text(name) else None


def _vllm(config: ProviderConfig) -> RankingForm:
    truncation = config.params.text("truncate_prompt_tokens")
    token_count = parse_int64(truncation)
    if truncation and token_count is None:
        raise RequestError(f"Rerank params error, truncate_prompt_tokens: {truncation} is not a number")
    more = {"truncate_prompt_tokens": token_count} if truncation else {}
    return _plain(config, _hosted(config, "/v1/rerank"), **more)


def _tei(config: ProviderConfig) -> RankingForm:
    fixed = tei_truncation(config)

    def scores(response: bytes) -> IndexedScores:
        return [(item.index, item.score) for item in msgspec.json.decode(response, type=list[_TeiItem])]

    return RankingForm(
        _hosted(config, "/rerank"), lambda query, texts: {**fixed, "query": query, "texts": texts}, scores
    )


def _hosted(config: ProviderConfig, target: str) -> Endpoint:
    """Return the endpoint of a self-hosted server, which must be configured."""
    if not config.named_address:
        raise RequestError("rerank function lost params endpoint: [] is not a valid http/https link")
    return config.endpoint(config.address_named(target), _batch(config, 32), config.optional_key())


def _batch(config: ProviderConfig, most: int) -> int:
    return config.params.count("max_client_batch_size", most)


def _cohere(config: ProviderConfig) -> RankingForm:
    address, key = config.address("https://api.cohere.com/v2/rerank"), config.key("MILVUS_COHERE_API_KEY")
    endpoint = config.endpoint(address, _batch(config, 128), key)
    return _plain(config, endpoint, max_tokens_per_doc=_number(config, "max_tokens_per_doc"))


def _siliconflow(config: ProviderConfig) -> RankingForm:
    address, key = config.address("https://api.siliconflow.cn/v1/rerank"), config.key("MILVUS_SILICONFLOW_API_KEY")
    more = {name: _number(config, name) for name in ("max_chunks_per_doc", "overlap_tokens")}
    return _plain(config, config.endpoint(address, _batch(config, 128), key), **more)


def _voyageai(config: ProviderConfig) -> RankingForm:
    address, key = config.address("https://api.voyageai.com/v1/rerank"), config.key("MILVUS_VOYAGEAI_API_KEY")
    truncation = config.params.truth("truncation", default=True)

    def body(query: str, texts: Sequence[str]) -> object:
        return {"model": config.model, "query": query, "documents": texts, "truncation": truncation}

    endpoint = config.endpoint(address, _batch(config, 128), key)
    return RankingForm(endpoint, body, lambda response: _indexed_scores(msgspec.json.decode(response, type=_Data).data))


def _ali(config: ProviderConfig) -> RankingForm:
    address = config.address("https://dashscope.aliyuncs.com/api/v1/services/rerank/text-rerank/text-rerank")
    endpoint = config.endpoint(address, _batch(config, 128), config.key("MILVUS_DASHSCOPE_API_KEY"))

    def body(query: str, texts: Sequence[str]) -> object:
        return {"model": config.model, "input": {"query": query, "documents": texts}}

    return RankingForm(
        endpoint, body, lambda response: _indexed_scores(msgspec.json.decode(response, type=_Output).output.results)
    )


def _huggingface(config: ProviderConfig) -> RankingForm:
    def body(query: str, texts: Sequence[str]) -> object:
        return {"inputs": {"source_sentence": query, "sentences": texts}}

    endpoint = huggingface_endpoint(config, "sentence-similarity", 32)
    return RankingForm(
        endpoint, body, lambda response: list(enumerate(msgspec.json.decode(response, type=list[float])))
    )


FORMS: Final[Mapping[str, Callable[[ProviderConfig], RankingForm]]] = {
    "vllm": _vllm,
    "tei": _tei,
    "siliconflow": _siliconflow,
    "cohere": _cohere,
    "voyageai": _voyageai,
    "ali": _ali,
    "huggingface": _huggingface,
}
