"""Request and response formats of each embedding and reranking provider."""

from __future__ import annotations

import base64
import json
import re
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from elanus.functions.providers import embedding, rerank
from elanus.functions.providers.documented import EMBEDDING_USAGE
from elanus.functions.providers.models import EMBEDDING_PROVIDERS, Models, embedding_provider
from elanus.model.errors import RequestError
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from tests.functions.model_worlds import VECTOR, with_models
from tests.support.model_servers import (
    KEY,
    OPENAI,
    TEI,
    VLLM,
    Answer,
    Call,
    ModelServer,
    direction,
    serving,
    word_overlap,
)

INT8 = FieldSchema(101, "vector", DataType.INT8_VECTOR, type_params={"dim": "16"})
TEXTS = ["the first text", "the second", "a third one"]


def of_bytes(server: ModelServer, texts: list[str]) -> list[list[int]]:
    return (np.array(server.vectors(texts)) * 127).round().astype(int).tolist()


def cohere(server: ModelServer, body: Any) -> Any:
    kind = body["embedding_types"][0]
    rows = of_bytes(server, body["texts"]) if kind == "int8" else server.vectors(body["texts"])
    return {"id": "1", "embeddings": {kind: rows}, "texts": body["texts"]}


def voyageai(server: ModelServer, body: Any) -> Any:
    rows = of_bytes(server, body["input"]) if body["output_dtype"] == "int8" else server.vectors(body["input"])
    return {"object": "list", "data": [{"embedding": row, "index": position} for position, row in enumerate(rows)]}


def dashscope(server: ModelServer, body: Any) -> Any:
    rows = enumerate(server.vectors(body["input"]["texts"]))
    return {"output": {"embeddings": [{"text_index": position, "embedding": row} for position, row in rows]}}


def gemini(server: ModelServer, body: Any) -> Any:
    texts = [one["content"]["parts"][0]["text"] for one in body["requests"]]
    return {"embeddings": [{"values": row} for row in server.vectors(texts)]}


def vertexai(server: ModelServer, body: Any) -> Any:
    rows = server.vectors([one["content"] for one in body["instances"]])
    return {"predictions": [{"embeddings": {"values": row, "statistics": {"token_count": 3}}} for row in rows]}


def bedrock(server: ModelServer, body: Any) -> Any:
    return {"embedding": server.vectors([body["inputText"]])[0], "inputTextTokenCount": 3}


ENVIRONMENT = {
    **{
        f"MILVUS_{name}_API_KEY": KEY
        for name in (
            "OPENAI",
            "AZURE_OPENAI",
            "DASHSCOPE",
            "VOYAGEAI",
            "COHERE",
            "SILICONFLOW",
            "GEMINI",
            "HUGGINGFACE",
        )
    },
    "MILVUS_BEDROCK_ACCESS_KEY_ID": "AKTEST",
    "MILVUS_BEDROCK_SECRET_ACCESS_KEY": "SKTEST",
}

CASES: dict[str, tuple[str, Answer, dict[str, str], tuple[str, str]]] = {
    "openai": ("/v1/embeddings", OPENAI["/v1/embeddings"], {}, ("", "")),
    "siliconflow": ("/v1/embeddings", OPENAI["/v1/embeddings"], {}, ("", "")),
    "azure_openai": ("/openai/deployments/m%2F1/embeddings", OPENAI["/v1/embeddings"], {}, ("", "")),
    "cohere": ("/v2/embed", cohere, {"truncate": "NONE"}, ("search_document", "search_query")),
    "voyageai": ("/v1/embeddings", voyageai, {"truncation": "true"}, ('"document"', '"query"')),
    "dashscope": (
        "/api/v1/services/embeddings/text-embedding/text-embedding",
        dashscope,
        {},
        ('"document"', '"query"'),
    ),
    "gemini": ("/v1beta/models/m%2F1:batchEmbedContents", gemini, {}, ("RETRIEVAL_DOCUMENT", "RETRIEVAL_QUERY")),
    "bedrock": ("/model/m%2F1/invoke", bedrock, {"region": "us-east-1"}, ("", "")),
    "tei": ("/embed", TEI["/embed"], {"truncate": "true", "truncation_direction": "Left"}, ("", "")),
    "huggingface": (
        "/hf-inference/models/m/1/pipeline/feature-extraction",
        TEI["/embed"],
        {"normalize": "true"},
        ('"normalize": true', '"normalize": true'),
    ),
}
"""For each provider: the path, the response, extra parameters, and what distinguishes documents from queries."""


def ask(
    provider: str, server: ModelServer, field: FieldSchema, params: dict[str, str], environment: dict[str, str]
) -> tuple[np.ndarray, list[Call], list[Call]]:
    """Return the texts' embeddings, and the calls made for them as documents and as queries."""
    params = {"provider": provider, "model_name": "m/1", "dim": "16", "url": server.origin, **params}

    async def work(models: Models) -> tuple[np.ndarray, list[Call], list[Call]]:
        embedder = models.embedder(params, field)
        vectors = await embedder.embed(pa.array(TEXTS))
        stored, server.calls = server.calls, []
        assert (await embedder.embed(pa.array(TEXTS), are_queries=True)).shape == (3, 16)
        return vectors, stored, server.calls

    return with_models(work, server.origin, environment=environment)[0]


def test_every_provider_is_covered() -> None:
    assert {*CASES, "vertexai"} == set(embedding.FORMS)
    assert {*RANKING} == set(rerank.FORMS)


@pytest.mark.parametrize("provider", list(CASES))
def test_vectors(provider: str) -> None:
    path, response, params, tells = CASES[provider]
    with serving({path: response}) as server:
        vectors, stored, searched = ask(provider, server, VECTOR, params, ENVIRONMENT)
    np.testing.assert_allclose(vectors, [direction(text) for text in TEXTS], atol=1e-6)
    for calls, notify in zip((stored, searched), tells, strict=True):
        assert all(notify in json.dumps(call.body) for call in calls)
    if provider == "tei":
        assert stored[0].body == {"inputs": TEXTS, "truncate": True, "truncation_direction": "Left", "dimensions": 16}
    elif provider != "bedrock":
        assert any(KEY in value for value in stored[0].headers.values())


@pytest.mark.parametrize("provider", ["cohere", "voyageai"])
def test_int8_embeddings(provider: str) -> None:
    path, response, params, _ = CASES[provider]
    with serving({path: response}) as server:
        vectors = ask(provider, server, INT8, params, ENVIRONMENT)[0]
        assert vectors.dtype == np.int8
        assert vectors.tolist() == of_bytes(server, TEXTS)


def test_prompts() -> None:
    with serving(TEI) as server:
        prompts = {"ingestion_prompt": "passage: ", "search_prompt": "query: "}
        _, stored, searched = ask("tei", server, VECTOR, prompts, {})
        assert stored[0].body["inputs"][1] == "passage: the second"
        assert searched[0].body["inputs"][1] == "query: the second"
        assert stored[0].body["truncate"] is False, "TEI truncates long texts unless it is told not to"


@pytest.mark.parametrize("provider", list(CASES))
def test_prompts_are_sent_if_the_function_asks_for_it(provider: str) -> None:
    path, response, params, tells = CASES[provider]
    params = params | {"ingestion_prompt": "D: ", "Search_Prompt": "Q: "}
    for opt_in in ({}, {"apply_prompts": "false"}, {"Apply_Prompts": "True"}):
        with serving({path: response}) as server:
            _, *calls = ask(provider, server, VECTOR, params | opt_in, ENVIRONMENT)
        is_applied = provider == "tei" or "Apply_Prompts" in opt_in
        for made, prompt, task in zip(calls, ("D: ", "Q: "), tells, strict=True):
            sent = json.dumps([call.body for call in made])
            assert f'"{prompt * is_applied}{TEXTS[1]}"' in sent and task in sent


def test_documented_parameters_are_those_of_the_manual() -> None:
    manual = (Path(__file__).parents[2] / "docs/reference/providers.md").read_text().partition("## Rerankers")[0]
    preface, *rows = manual.split("\n| ")
    assert EMBEDDING_USAGE.keys() == set(EMBEDDING_PROVIDERS)
    for provider, usage in EMBEDDING_USAGE.items():
        (row,) = (row for row in rows if row.lstrip("[").startswith(f"`{provider}`"))
        _, variables, parameters, *_ = row.split("|")
        assert tuple(re.findall(r"MILVUS_\w+", variables)) == usage.key_variables
        assert set(re.findall(r"`(\w+)`", parameters)) <= usage.parameters
        assert all(re.search(f"`{name}[`=]", preface + parameters) for name in usage.parameters)


@pytest.mark.parametrize("name", ["Ollama", "vllm"])
def test_a_model_server_that_is_named_as_a_provider_gets_a_hint(name: str) -> None:
    with pytest.raises(RequestError, match=r"^unsupported text embedding .* use the provider openai .* url"):
        embedding_provider({"provider": name})


def test_aws_signature_matches_botocore() -> None:
    from botocore.auth import SigV4Auth
    from botocore.awsrequest import AWSRequest
    from botocore.credentials import Credentials

    with serving({"/invoke": bedrock}) as server:
        _, calls, _ = ask("bedrock", server, VECTOR, {"region": "eu-west-1"}, ENVIRONMENT)
        for call in calls:
            request = AWSRequest("POST", f"{server.origin}{call.path}", {"Content-Type": "application/json"})
            request.data = json.dumps(call.body, separators=(",", ":")).encode()
            request.context["timestamp"] = call.headers["x-amz-date"]
            signer = SigV4Auth(Credentials("AKTEST", "SKTEST"), "bedrock", "eu-west-1")
            request.headers["X-Amz-Date"] = call.headers["x-amz-date"]
            text = signer.string_to_sign(request, signer.canonical_request(request))
            assert call.headers["authorization"].endswith(f"Signature={signer.signature(text, request)}")


def test_service_account_token_is_fetched_once() -> None:
    key = rsa.generate_private_key(65537, 2048)
    pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    ).decode()
    bought: list[Any] = []

    def token(server: ModelServer, body: Any) -> Any:
        bought.append(body)
        return {"access_token": "ya29", "expires_in": 3600, "token_type": "Bearer"}

    with serving({"/token": token, ":predict": vertexai}) as server:
        account = {"type": "service_account", "client_email": "a@b", "private_key": pem}
        account["token_uri"] = f"{server.origin}/token"
        held = {"MILVUS_GOOGLE_APPLICATION_CREDENTIALS": base64.b64encode(json.dumps(account).encode()).decode()}
        vectors, stored, searched = ask("vertexai", server, VECTOR, {"projectid": "p"}, held)
    np.testing.assert_allclose(vectors, [direction(text) for text in TEXTS], atol=1e-6)
    assert len(bought) == 1
    assert stored[-1].path.startswith("/v1/projects/p/locations/us-central1/publishers/google/models/m%2F1:predict")
    assert stored[-1].headers["authorization"] == searched[0].headers["authorization"] == "Bearer ya29"
    assert stored[-1].body["instances"][0] == {"content": TEXTS[0], "task_type": "RETRIEVAL_DOCUMENT"}


# --- scores ---------------------------------------------------------------------------------------------------------
def in_data(server: ModelServer, body: Any) -> Any:
    return {"data": VLLM["/v1/rerank"](server, body)["results"]}


def in_output(server: ModelServer, body: Any) -> Any:
    return {"output": VLLM["/v1/rerank"](server, body["input"])}


def similarities(server: ModelServer, body: Any) -> Any:
    request = body["inputs"]
    return [word_overlap(request["source_sentence"], text) for text in request["sentences"]]


RANKING: dict[str, tuple[str, Answer]] = {
    "vllm": ("/v1/rerank", VLLM["/v1/rerank"]),
    "tei": ("/rerank", TEI["/rerank"]),
    "cohere": ("/v2/rerank", VLLM["/v1/rerank"]),
    "siliconflow": ("/v1/rerank", VLLM["/v1/rerank"]),
    "voyageai": ("/v1/rerank", in_data),
    "ali": ("/api/v1/services/rerank/text-rerank/text-rerank", in_output),
    "huggingface": ("/hf-inference/models/m/pipeline/sentence-similarity", similarities),
}


@pytest.mark.parametrize("provider", list(RANKING))
def test_scores(provider: str) -> None:
    path, response = RANKING[provider]
    queries, counts = ["a b", "c", "d e"], [3, 0, 2]
    texts = ["a", "b a", "x", "d", "e d"]
    with serving({path: response}) as server:
        params = {"provider": provider, "model_name": "m", "endpoint": server.origin, "max_client_batch_size": "2"}

        async def work(models: Models) -> np.ndarray:
            return await models.reranker(params).scores(queries, counts, pa.array(texts))

        scores = with_models(work, server.origin, environment=ENVIRONMENT)[0]
        assert len(server.calls) == 3
    request = ["a b", "a b", "a b", "d e", "d e"]
    assert scores.tolist() == [word_overlap(query, text) for query, text in zip(request, texts, strict=True)]


# --- refusals -------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("params", "text"),
    [
        ({}, r"the text embedding service provider parameter:\[provider\] was not found"),
        ({"provider": "nobody"}, r"unsupported text embedding service provider: \[nobody\] , list of supported \[open"),
        ({"provider": "openai", "dim": "8"}, r"function output field:\[vector\]'s dimension \[16\] does not match"),
        ({"provider": "openai", "dim": "x"}, r"dimension \[x\] provided in Function params is not a valid int"),
        ({"provider": "openai", "credential": "x"}, r"credential \[x\] is not in the file"),
        ({"provider": "tei"}, r"endpoint: \[\] is not a valid http/https link"),
        ({"provider": "tei", "endpoint": "ftp://a"}, r"endpoint: \[ftp://a\] is not a valid http/https link"),
        ({"provider": "tei", "endpoint": "http://allowed:80@b"}, "is not a valid http/https link"),
        ({"provider": "tei", "endpoint": "http://allowed.b"}, "may not be called"),
        ({"provider": "tei", "endpoint": "https://allowed"}, "may not be called"),
        ({"provider": "tei", "endpoint": "http://allowed", "truncate": "so"}, r"only supports: \[true/false\]"),
        ({"provider": "tei", "endpoint": "http://allowed", "truncation_direction": "Up"}, r"supports \[Left/Right\]"),
        ({"provider": "tei", "endpoint": "http://allowed", "max_client_batch_size": "0"}, "must be greater than 0"),
        ({"provider": "bedrock", "region": "x.example.org/"}, r"\[region param's value: x.example.org/\] is not valid"),
        ({"provider": "huggingface", "model_name": "a/../b"}, r"\[a/../b\] is no name of a model"),
        ({"provider": "huggingface", "model_name": "a", "hf_provider": "x"}, "only supports hf-inference"),
        ({"provider": "local", "model_name": "x"}, r"no installed package brings the local model \[x\]"),
    ],
)
def test_refusals(params: dict[str, str], text: str) -> None:
    async def work(models: Models) -> None:
        await models.embedder(params, VECTOR).embed(pa.array(["a"]))

    with pytest.raises(RequestError, match=text):
        with_models(work, "http://allowed", environment=ENVIRONMENT)
