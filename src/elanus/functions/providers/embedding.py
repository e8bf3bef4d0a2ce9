"""The request and response formats of each embedding provider.

The formats follow the providers' public APIs. Parameter names, batch sizes and key variables match Milvus's.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final
from urllib.parse import quote

import msgspec

from elanus.base.runtime.interfaces import Clock
from elanus.functions.providers.aws_sigv4 import aws_signer
from elanus.functions.providers.endpoint import API_KEY, Endpoint, ProviderConfig, without_empty
from elanus.functions.providers.google_account import google_signer
from elanus.functions.providers.retries import Provider
from elanus.model.errors import RequestError
from elanus.model.types import DataType

# Tokens per request. Where a provider's models differ, this is the smallest limit.
_OPENAI_TOKENS_MAX: Final = 300_000
_VOYAGE_TOKENS_MAX: Final = 120_000
_VERTEX_TOKENS_MAX: Final = 20_000


@dataclass(frozen=True, slots=True)
class EmbeddingForm:
    """A provider's embedding API.

    `body` builds a request from texts and whether they are queries. `rows` extracts the vectors from a response, as
    JSON lists in the order of the texts.
    """

    endpoint: Endpoint
    body: Callable[[Sequence[str], bool], object]
    rows: Callable[[bytes], Sequence[msgspec.Raw]]


class Output(msgspec.Struct, frozen=True):
    """The requested vector type. `dimension` is 0 for the model's default."""

    data_type: DataType
    dimension: int

    @property
    def kind(self) -> str:
        """The type's name at providers that offer several."""
        return "int8" if self.data_type is DataType.INT8_VECTOR else "float"


# --- OpenAI-style responses -----------------------------------------------------------------------------------------
class _Item(msgspec.Struct):
    embedding: msgspec.Raw
    index: int = 0


class _Items(msgspec.Struct):
    data: list[_Item]


def _item_rows(body: bytes) -> list[msgspec.Raw]:
    items = msgspec.json.decode(body, type=_Items).data
    return [item.embedding for item in sorted(items, key=lambda item: item.index)]


def _openai(config: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    address = config.address("https://api.openai.com/v1/embeddings")
    endpoint = config.endpoint(address, 128, config.key("MILVUS_OPENAI_API_KEY"), _OPENAI_TOKENS_MAX)
    return _like_openai(config, output, endpoint)


def _siliconflow(config: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    address = config.address("https://api.siliconflow.cn/v1/embeddings")
    return _like_openai(config, output, config.endpoint(address, 32, config.key("MILVUS_SILICONFLOW_API_KEY")))


def _azure(config: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    target = f"/openai/deployments/{quote(config.model, safe='')}/embeddings?api-version=2024-06-01"
    parts = {API_KEY: "MILVUS_AZURE_OPENAI_API_KEY"}
    if config.named_address:
        address = config.address_named(target)
    else:
        parts["resource_name"] = "MILVUS_AZURE_OPENAI_RESOURCE_NAME"
        address = config.address(f"https://{config.key_parts(parts)['resource_name']}.openai.azure.com{target}")
    key = config.key_parts(parts)[API_KEY]
    endpoint = config.endpoint(address, 128, key, _OPENAI_TOKENS_MAX)
    return _like_openai(config, output, replace(endpoint, headers={"api-key": key}))


def _like_openai(config: ProviderConfig, output: Output, endpoint: Endpoint) -> EmbeddingForm:
    request = {"model": config.model, "dimensions": output.dimension, "user": config.params.text("user")}
    fixed = without_empty(request)
    return EmbeddingForm(endpoint, lambda texts, is_query: {**fixed, "input": texts}, _item_rows)


def _voyageai(config: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    address = config.address("https://api.voyageai.com/v1/embeddings")
    endpoint = config.endpoint(address, 128, config.key("MILVUS_VOYAGEAI_API_KEY"), _VOYAGE_TOKENS_MAX)
    fixed = without_empty({"model": config.model, "output_dimension": output.dimension, "output_dtype": output.kind})
    fixed["truncation"] = config.params.truth("truncation")

    def body(texts: Sequence[str], is_query: bool) -> object:
        return {**fixed, "input": texts, "input_type": "query" if is_query else "document"}

    return EmbeddingForm(endpoint, body, _item_rows)


# --- provider-specific formats --------------------------------------------------------------------------------------
class _CohereResponse(msgspec.Struct):
    embeddings: dict[str, list[msgspec.Raw]]


def _cohere(config: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    address = config.address("https://api.cohere.com/v2/embed")
    endpoint = config.endpoint(address, 96, config.key("MILVUS_COHERE_API_KEY"))
    fixed = without_empty(
        {
            "model": config.model,
            "embedding_types": [output.kind],
            "output_dimension": output.dimension,
            "truncate": config.params.choice("truncate", ("NONE", "START", "END"), "END"),
        }
    )
    reports_queries = not config.model.endswith("v2.0")

    def body(texts: Sequence[str], is_query: bool) -> object:
        kind = {"input_type": "search_query" if is_query else "search_document"} if reports_queries else {}
        return {**fixed, **kind, "texts": texts}

    return EmbeddingForm(
        endpoint,
        body,
        lambda response: msgspec.json.decode(response, type=_CohereResponse).embeddings.get(output.kind, []),
    )


class _DashscopeItem(msgspec.Struct):
    embedding: msgspec.Raw
    text_index: int = 0


class _DashscopeOutput(msgspec.Struct):
    embeddings: list[_DashscopeItem]


class _DashscopeResponse(msgspec.Struct):
    output: _DashscopeOutput


def _dashscope(config: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    address = config.address("https://dashscope.aliyuncs.com/api/v1/services/embeddings/text-embedding/text-embedding")
    batch = {"text-embedding-v3": 6, "text-embedding-v4": 10}.get(config.model, 25)
    endpoint = config.endpoint(address, batch, config.key("MILVUS_DASHSCOPE_API_KEY"))
    fixed = without_empty({"dimension": output.dimension, "output_type": "dense"})

    def body(texts: Sequence[str], is_query: bool) -> object:
        parameters = {**fixed, "text_type": "query" if is_query else "document"}
        return {"model": config.model, "input": {"texts": texts}, "parameters": parameters}

    def rows(response: bytes) -> list[msgspec.Raw]:
        items = msgspec.json.decode(response, type=_DashscopeResponse).output.embeddings
        return [item.embedding for item in sorted(items, key=lambda item: item.text_index)]

    return EmbeddingForm(endpoint, body, rows)


def _tei(config: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    if not config.named_address:
        raise RequestError("endpoint: [] is not a valid http/https link")
    batch = config.params.count("max_client_batch_size", 32)
    endpoint = config.endpoint(config.address_named("/embed"), batch, config.optional_key())
    fixed = tei_truncation(config) | without_empty({"dimensions": output.dimension or None})
    return EmbeddingForm(
        endpoint,
        lambda texts, is_query: {**fixed, "inputs": texts},
        lambda response: msgspec.json.decode(response, type=list[msgspec.Raw]),
    )


def tei_truncation(config: ProviderConfig) -> dict[str, Any]:
    """Return the truncation options for Text Embeddings Inference."""
    direction = config.params.choice("truncation_direction", ("Left", "Right"))
    return {"truncate": config.params.truth("truncate"), **without_empty({"truncation_direction": direction})}


def _huggingface(config: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    endpoint = huggingface_endpoint(config, "feature-extraction", 128)
    fixed: dict[str, Any] = without_empty(
        {name: config.params.text(name) for name in ("truncation_direction", "prompt_name")}
    )
    fixed |= {name: config.params.truth(name) for name in ("normalize", "truncate") if config.params.text(name)}
    return EmbeddingForm(
        endpoint,
        lambda texts, is_query: {**fixed, "inputs": texts},
        lambda response: msgspec.json.decode(response, type=list[msgspec.Raw]),
    )


def huggingface_endpoint(config: ProviderConfig, task: str, batch: int) -> Endpoint:
    """Return the Hugging Face inference endpoint for the task. The model name becomes part of the path."""
    if config.params.text("hf_provider", "hf-inference") != "hf-inference":
        raise RequestError("Hugging Face hf_provider only supports hf-inference")
    if not {"", ".", ".."}.isdisjoint(config.model.split("/")):
        raise RequestError(f"model_name [{config.model}] is no name of a model at Hugging Face")
    own = f"https://router.huggingface.co/hf-inference/models/{quote(config.model)}/pipeline/{task}"
    key = config.key("MILVUS_HUGGINGFACE_API_KEY")
    return config.endpoint(config.address(own), config.params.count("max_client_batch_size", batch), key)


class _GeminiEmbedding(msgspec.Struct):
    values: msgspec.Raw


class _GeminiResponse(msgspec.Struct):
    embeddings: list[_GeminiEmbedding]


def _gemini(config: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    model = config.model.removeprefix("models/")
    if not model:
        raise RequestError("model_name is required for Gemini embedding provider")
    own = f"https://generativelanguage.googleapis.com/v1beta/models/{quote(model, safe='')}:batchEmbedContents"
    key = config.key("MILVUS_GEMINI_API_KEY")
    endpoint = replace(config.endpoint(config.address(own), 32, key), headers={"x-goog-api-key": key})
    fixed = without_empty({"model": f"models/{model}", "outputDimensionality": output.dimension})
    task = config.params.text("task")

    def body(texts: Sequence[str], is_query: bool) -> object:
        kind = task or ("RETRIEVAL_QUERY" if is_query else "RETRIEVAL_DOCUMENT")
        return {"requests": [{**fixed, "taskType": kind, "content": {"parts": [{"text": text}]}} for text in texts]}

    def rows(response: bytes) -> list[msgspec.Raw]:
        return [one.values for one in msgspec.json.decode(response, type=_GeminiResponse).embeddings]

    return EmbeddingForm(endpoint, body, rows)


class _VertexPrediction(msgspec.Struct):
    embeddings: _GeminiEmbedding


class _VertexResponse(msgspec.Struct):
    predictions: list[_VertexPrediction]


_VERTEX_TASKS: Final = {
    "DOC_RETRIEVAL": ("RETRIEVAL_DOCUMENT", "RETRIEVAL_QUERY"),
    "CODE_RETRIEVAL": ("RETRIEVAL_DOCUMENT", "CODE_RETRIEVAL_QUERY"),
    "STS": ("SEMANTIC_SIMILARITY", "SEMANTIC_SIMILARITY"),
}
"""For each task, Vertex AI's task types for stored documents and for queries."""


def _vertexai(config: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    location = config.host_part("location", "us-central1")
    project, model = quote(config.params.text("projectid"), safe=""), quote(config.model, safe="")
    own = (
        f"https://{location}-aiplatform.googleapis.com/v1/projects/{project}/locations/{location}"
        f"/publishers/google/models/{model}:predict"
    )
    address = config.address(own)
    parts = config.key_parts({"credential_json": "MILVUS_GOOGLE_APPLICATION_CREDENTIALS"})
    batch = config.batch_size(1 if config.model.startswith("gemini-embedding") else 128)
    provider = Provider(config.provider, address.origin)
    endpoint = Endpoint(
        provider, address.url, batch, sign=google_signer(parts["credential_json"]), tokens_max=_VERTEX_TOKENS_MAX
    )
    tasks = _VERTEX_TASKS[config.params.choice("task", tuple(_VERTEX_TASKS), "DOC_RETRIEVAL")]
    parameters = without_empty({"outputDimensionality": output.dimension})

    def body(texts: Sequence[str], is_query: bool) -> object:
        instances = [{"content": text, "task_type": tasks[is_query]} for text in texts]
        return {"instances": instances, "parameters": parameters}

    def rows(response: bytes) -> list[msgspec.Raw]:
        return [one.embeddings.values for one in msgspec.json.decode(response, type=_VertexResponse).predictions]

    return EmbeddingForm(endpoint, body, rows)


class _BedrockResponse(msgspec.Struct):
    embedding: msgspec.Raw


def _bedrock(config: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    region = config.host_part("region")
    own = f"https://bedrock-runtime.{region}.amazonaws.com/model/{quote(config.model, safe='')}/invoke"
    address = config.address(own)
    key = config.key_parts(
        {
            "access_key_id": "MILVUS_BEDROCK_ACCESS_KEY_ID",
            "secret_access_key": "MILVUS_BEDROCK_SECRET_ACCESS_KEY",
        }
    )
    provider = Provider(config.provider, address.origin, tuple(key.values()))
    sign = aws_signer(clock, key["access_key_id"], key["secret_access_key"], region, "bedrock")
    fixed = without_empty({"dimensions": output.dimension})
    fixed["normalize"] = config.params.truth("normalize", default=True)
    if config.model.startswith(("amazon.titan-embed-text-v1", "amazon.titan-embed-g1-text")):
        fixed = {}  # the first generation rejects every option
    return EmbeddingForm(
        Endpoint(provider, address.url, 1, sign=sign),
        lambda texts, is_query: {**fixed, "inputText": texts[0]},
        lambda response: [msgspec.json.decode(response, type=_BedrockResponse).embedding],
    )


type MakeForm = Callable[[ProviderConfig, Output, Clock], EmbeddingForm]
FORMS: Final[Mapping[str, MakeForm]] = {
    "openai": _openai,
    "azure_openai": _azure,
    "dashscope": _dashscope,
    "bedrock": _bedrock,
    "vertexai": _vertexai,
    "voyageai": _voyageai,
    "cohere": _cohere,
    "siliconflow": _siliconflow,
    "tei": _tei,
    "gemini": _gemini,
    "huggingface": _huggingface,
}
GIVES_INT8: Final = frozenset(("cohere", "voyageai"))
