"""The request and response formats of each embedding provider.

The formats follow the providers' public APIs. Parameter names, batch sizes and key variables match Milvus's.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, TypeAlias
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


def _openai(wanted: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    address = wanted.address("https://api.openai.com/v1/embeddings")
    endpoint = wanted.endpoint(address, 128, wanted.key("MILVUS_OPENAI_API_KEY"), _OPENAI_TOKENS_MAX)
    return _like_openai(wanted, output, endpoint)


def _siliconflow(wanted: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    address = wanted.address("https://api.siliconflow.cn/v1/embeddings")
    return _like_openai(wanted, output, wanted.endpoint(address, 32, wanted.key("MILVUS_SILICONFLOW_API_KEY")))


def _azure(wanted: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    target = f"/openai/deployments/{quote(wanted.model, safe='')}/embeddings?api-version=2024-06-01"
    parts = {API_KEY: "MILVUS_AZURE_OPENAI_API_KEY"}
    if wanted.named_address:
        address = wanted.address_named(target)
    else:
        parts["resource_name"] = "MILVUS_AZURE_OPENAI_RESOURCE_NAME"
        address = wanted.address(f"https://{wanted.key_parts(parts)['resource_name']}.openai.azure.com{target}")
    key = wanted.key_parts(parts)[API_KEY]
    endpoint = wanted.endpoint(address, 128, key, _OPENAI_TOKENS_MAX)
    return _like_openai(wanted, output, replace(endpoint, headers={"api-key": key}))


def _like_openai(wanted: ProviderConfig, output: Output, endpoint: Endpoint) -> EmbeddingForm:
    asked = {"model": wanted.model, "dimensions": output.dimension, "user": wanted.params.text("user")}
    fixed = without_empty(asked)
    return EmbeddingForm(endpoint, lambda texts, is_query: {**fixed, "input": texts}, _item_rows)


def _voyageai(wanted: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    address = wanted.address("https://api.voyageai.com/v1/embeddings")
    endpoint = wanted.endpoint(address, 128, wanted.key("MILVUS_VOYAGEAI_API_KEY"), _VOYAGE_TOKENS_MAX)
    fixed = without_empty({"model": wanted.model, "output_dimension": output.dimension, "output_dtype": output.kind})
    fixed["truncation"] = wanted.params.truth("truncation")

    def body(texts: Sequence[str], is_query: bool) -> object:
        return {**fixed, "input": texts, "input_type": "query" if is_query else "document"}

    return EmbeddingForm(endpoint, body, _item_rows)


# --- provider-specific formats --------------------------------------------------------------------------------------
class _CohereAnswer(msgspec.Struct):
    embeddings: dict[str, list[msgspec.Raw]]


def _cohere(wanted: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    address = wanted.address("https://api.cohere.com/v2/embed")
    endpoint = wanted.endpoint(address, 96, wanted.key("MILVUS_COHERE_API_KEY"))
    fixed = without_empty(
        {
            "model": wanted.model,
            "embedding_types": [output.kind],
            "output_dimension": output.dimension,
            "truncate": wanted.params.choice("truncate", ("NONE", "START", "END"), "END"),
        }
    )
    tells_queries = not wanted.model.endswith("v2.0")

    def body(texts: Sequence[str], is_query: bool) -> object:
        kind = {"input_type": "search_query" if is_query else "search_document"} if tells_queries else {}
        return {**fixed, **kind, "texts": texts}

    return EmbeddingForm(
        endpoint, body, lambda answer: msgspec.json.decode(answer, type=_CohereAnswer).embeddings.get(output.kind, [])
    )


class _DashscopeItem(msgspec.Struct):
    embedding: msgspec.Raw
    text_index: int = 0


class _DashscopeOutput(msgspec.Struct):
    embeddings: list[_DashscopeItem]


class _DashscopeAnswer(msgspec.Struct):
    output: _DashscopeOutput


def _dashscope(wanted: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    address = wanted.address("https://dashscope.aliyuncs.com/api/v1/services/embeddings/text-embedding/text-embedding")
    batch = {"text-embedding-v3": 6, "text-embedding-v4": 10}.get(wanted.model, 25)
    endpoint = wanted.endpoint(address, batch, wanted.key("MILVUS_DASHSCOPE_API_KEY"))
    fixed = without_empty({"dimension": output.dimension, "output_type": "dense"})

    def body(texts: Sequence[str], is_query: bool) -> object:
        parameters = {**fixed, "text_type": "query" if is_query else "document"}
        return {"model": wanted.model, "input": {"texts": texts}, "parameters": parameters}

    def rows(answer: bytes) -> list[msgspec.Raw]:
        items = msgspec.json.decode(answer, type=_DashscopeAnswer).output.embeddings
        return [item.embedding for item in sorted(items, key=lambda item: item.text_index)]

    return EmbeddingForm(endpoint, body, rows)


def _tei(wanted: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    if not wanted.named_address:
        raise RequestError("endpoint: [] is not a valid http/https link")
    batch = wanted.params.count("max_client_batch_size", 32)
    endpoint = wanted.endpoint(wanted.address_named("/embed"), batch, wanted.optional_key())
    fixed = tei_truncation(wanted) | without_empty({"dimensions": output.dimension or None})
    prompts = (wanted.params.text("ingestion_prompt"), wanted.params.text("search_prompt"))

    def body(texts: Sequence[str], is_query: bool) -> object:
        prompt = prompts[is_query]
        return {**fixed, "inputs": [prompt + text for text in texts] if prompt else texts}

    return EmbeddingForm(endpoint, body, lambda answer: msgspec.json.decode(answer, type=list[msgspec.Raw]))


def tei_truncation(wanted: ProviderConfig) -> dict[str, Any]:
    """Return the truncation options for Text Embeddings Inference."""
    direction = wanted.params.choice("truncation_direction", ("Left", "Right"))
    return {"truncate": wanted.params.truth("truncate"), **without_empty({"truncation_direction": direction})}


def _huggingface(wanted: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    endpoint = huggingface_endpoint(wanted, "feature-extraction", 128)
    fixed: dict[str, Any] = without_empty(
        {name: wanted.params.text(name) for name in ("truncation_direction", "prompt_name")}
    )
    fixed |= {name: wanted.params.truth(name) for name in ("normalize", "truncate") if wanted.params.text(name)}
    return EmbeddingForm(
        endpoint,
        lambda texts, is_query: {**fixed, "inputs": texts},
        lambda answer: msgspec.json.decode(answer, type=list[msgspec.Raw]),
    )


def huggingface_endpoint(wanted: ProviderConfig, task: str, batch: int) -> Endpoint:
    """Return the Hugging Face inference endpoint for the task. The model name becomes part of the path."""
    if wanted.params.text("hf_provider", "hf-inference") != "hf-inference":
        raise RequestError("Hugging Face hf_provider only supports hf-inference")
    if not {"", ".", ".."}.isdisjoint(wanted.model.split("/")):
        raise RequestError(f"model_name [{wanted.model}] is no name of a model at Hugging Face")
    own = f"https://router.huggingface.co/hf-inference/models/{quote(wanted.model)}/pipeline/{task}"
    key = wanted.key("MILVUS_HUGGINGFACE_API_KEY")
    return wanted.endpoint(wanted.address(own), wanted.params.count("max_client_batch_size", batch), key)


class _GeminiEmbedding(msgspec.Struct):
    values: msgspec.Raw


class _GeminiAnswer(msgspec.Struct):
    embeddings: list[_GeminiEmbedding]


def _gemini(wanted: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    model = wanted.model.removeprefix("models/")
    if not model:
        raise RequestError("model_name is required for Gemini embedding provider")
    own = f"https://generativelanguage.googleapis.com/v1beta/models/{quote(model, safe='')}:batchEmbedContents"
    key = wanted.key("MILVUS_GEMINI_API_KEY")
    endpoint = replace(wanted.endpoint(wanted.address(own), 32, key), headers={"x-goog-api-key": key})
    fixed = without_empty({"model": f"models/{model}", "outputDimensionality": output.dimension})
    task = wanted.params.text("task")

    def body(texts: Sequence[str], is_query: bool) -> object:
        kind = task or ("RETRIEVAL_QUERY" if is_query else "RETRIEVAL_DOCUMENT")
        return {"requests": [{**fixed, "taskType": kind, "content": {"parts": [{"text": text}]}} for text in texts]}

    def rows(answer: bytes) -> list[msgspec.Raw]:
        return [one.values for one in msgspec.json.decode(answer, type=_GeminiAnswer).embeddings]

    return EmbeddingForm(endpoint, body, rows)


class _VertexPrediction(msgspec.Struct):
    embeddings: _GeminiEmbedding


class _VertexAnswer(msgspec.Struct):
    predictions: list[_VertexPrediction]


_VERTEX_TASKS: Final = {
    "DOC_RETRIEVAL": ("RETRIEVAL_DOCUMENT", "RETRIEVAL_QUERY"),
    "CODE_RETRIEVAL": ("RETRIEVAL_DOCUMENT", "CODE_RETRIEVAL_QUERY"),
    "STS": ("SEMANTIC_SIMILARITY", "SEMANTIC_SIMILARITY"),
}
"""For each task, Vertex AI's task types for stored documents and for queries."""


def _vertexai(wanted: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    location = wanted.host_part("location", "us-central1")
    project, model = quote(wanted.params.text("projectid"), safe=""), quote(wanted.model, safe="")
    own = (
        f"https://{location}-aiplatform.googleapis.com/v1/projects/{project}/locations/{location}"
        f"/publishers/google/models/{model}:predict"
    )
    address = wanted.address(own)
    parts = wanted.key_parts({"credential_json": "MILVUS_GOOGLE_APPLICATION_CREDENTIALS"})
    batch = wanted.batch_size(1 if wanted.model.startswith("gemini-embedding") else 128)
    provider = Provider(wanted.provider, address.origin)
    endpoint = Endpoint(
        provider, address.url, batch, sign=google_signer(parts["credential_json"]), tokens_max=_VERTEX_TOKENS_MAX
    )
    tasks = _VERTEX_TASKS[wanted.params.choice("task", tuple(_VERTEX_TASKS), "DOC_RETRIEVAL")]
    parameters = without_empty({"outputDimensionality": output.dimension})

    def body(texts: Sequence[str], is_query: bool) -> object:
        instances = [{"content": text, "task_type": tasks[is_query]} for text in texts]
        return {"instances": instances, "parameters": parameters}

    def rows(answer: bytes) -> list[msgspec.Raw]:
        return [one.embeddings.values for one in msgspec.json.decode(answer, type=_VertexAnswer).predictions]

    return EmbeddingForm(endpoint, body, rows)


class _BedrockAnswer(msgspec.Struct):
    embedding: msgspec.Raw


def _bedrock(wanted: ProviderConfig, output: Output, clock: Clock) -> EmbeddingForm:
    region = wanted.host_part("region")
    own = f"https://bedrock-runtime.{region}.amazonaws.com/model/{quote(wanted.model, safe='')}/invoke"
    address = wanted.address(own)
    key = wanted.key_parts(
        {
            "access_key_id": "MILVUS_BEDROCK_ACCESS_KEY_ID",
            "secret_access_key": "MILVUS_BEDROCK_SECRET_ACCESS_KEY",
        }
    )
    provider = Provider(wanted.provider, address.origin, tuple(key.values()))
    sign = aws_signer(clock, key["access_key_id"], key["secret_access_key"], region, "bedrock")
    fixed = without_empty({"dimensions": output.dimension})
    fixed["normalize"] = wanted.params.truth("normalize", default=True)
    if wanted.model.startswith(("amazon.titan-embed-text-v1", "amazon.titan-embed-g1-text")):
        fixed = {}  # the first generation rejects every option
    return EmbeddingForm(
        Endpoint(provider, address.url, 1, sign=sign),
        lambda texts, is_query: {**fixed, "inputText": texts[0]},
        lambda answer: [msgspec.json.decode(answer, type=_BedrockAnswer).embedding],
    )


MakeForm: TypeAlias = Callable[[ProviderConfig, Output, Clock], EmbeddingForm]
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
