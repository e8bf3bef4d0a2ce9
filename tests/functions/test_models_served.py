"""Embedding and reranking functions through pymilvus and REST, with local fake providers."""

from __future__ import annotations

import json
import re
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pymilvus import (
    AnnSearchRequest,
    DataType,
    Function,
    FunctionType,
    LexicalHighlighter,
    MilvusClient,
    MilvusException,
    RRFRanker,
)

from elanus.exchange.catalog_copy import plan_database
from elanus.exchange.client import MilvusServer
from elanus.exchange.copying import CopyError, copy_collection
from tests.support.model_servers import DIMENSION, KEY, TEI, VLLM, Fault, ModelServer, direction, serving, word_overlap
from tests.support.servers import LocalServer
from tests.support.tokenizer_server import TokenizerServer, tokenizing

pytestmark = pytest.mark.slow

TEXTS = [
    "a red apple on the table",
    "the green apple tree",
    "a table of numbers",
    "red wine and white wine",
    "numbers of the beast",
    "the tree house",
]


@pytest.fixture(scope="module")
def models() -> Iterator[ModelServer]:
    with serving({**VLLM, **TEI}, wants_key=True) as server:
        yield server


@pytest.fixture(scope="module")
def tokenizer() -> Iterator[TokenizerServer]:
    with tokenizing() as server:
        yield server


@pytest.fixture(scope="module")
def server(
    models: ModelServer, tokenizer: TokenizerServer, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[LocalServer]:
    directory = tmp_path_factory.mktemp("models")
    keys = directory / "keys.toml"
    keys.write_text(f'[openai]\napikey = "{KEY}"\n[mine]\napikey = "{KEY}"\n')
    flags = ("--set", f"models.addresses={models.origin}", "--set", f"models.keys_file={keys}")
    flags = (*flags, "--set", f"models.tokenizers={tokenizer.origin}", "--set", "models.timeout_s=20")
    server = LocalServer(directory / "data", *flags).wait_ready()
    yield server
    assert KEY not in server.errors()
    server.kill()


@pytest.fixture(scope="module")
def client(server: LocalServer) -> Iterator[MilvusClient]:
    client = MilvusClient(server.uri)
    yield client
    client.close()


def embedding(models: ModelServer, **params: Any) -> Function:
    provided = {"provider": "openai", "model_name": "m", "url": f"{models.origin}/v1", **params}
    return Function("embed", FunctionType.TEXTEMBEDDING, ["text"], ["vector"], params=provided)


def create(client: MilvusClient, name: str, function: Function, dimension: int = DIMENSION) -> None:
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=1000)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=dimension)
    schema.add_field("other", DataType.FLOAT_VECTOR, dim=2)
    schema.add_function(function)
    indexes = client.prepare_index_params()
    indexes.add_index("vector", index_type="FLAT", metric_type="COSINE")
    indexes.add_index("other", index_type="FLAT", metric_type="L2")
    client.create_collection(name, schema=schema, index_params=indexes, consistency_level="Strong")


@pytest.fixture(scope="module")
def texts(client: MilvusClient, models: ModelServer) -> str:
    """Create a collection of the sample texts."""
    create(client, "texts", embedding(models))
    client.insert(
        "texts", [{"id": position, "text": text, "other": [position, 0]} for position, text in enumerate(TEXTS)]
    )
    return "texts"


def best(question: str) -> list[int]:
    scores = [float(direction(text) @ direction(question)) for text in TEXTS]
    return np.argsort(-np.array(scores), kind="stable").tolist()


def test_texts_are_stored_and_searched_as_vectors(client: MilvusClient, texts: str) -> None:
    for question in ("apple tree", "numbers"):
        found = client.search(texts, [question], anns_field="vector", limit=6, output_fields=["vector"])[0]
        assert [hit["id"] for hit in found] == best(question)
        for hit in found:
            np.testing.assert_allclose(hit["entity"]["vector"], direction(TEXTS[hit["id"]]), atol=1e-6)
    by_vector = client.search(texts, [direction("apple tree").tolist()], anns_field="vector", limit=6)[0]
    assert [hit["id"] for hit in by_vector] == best("apple tree")
    assert client.describe_collection(texts)["functions"][0]["params"]["provider"] == "openai"


def test_hybrid_search_of_text_and_vector(client: MilvusClient, texts: str) -> None:
    both = [
        AnnSearchRequest(["wine"], "vector", {"metric_type": "COSINE"}, 6),
        AnnSearchRequest([[2.0, 0.0]], "other", {"metric_type": "L2"}, 6),
    ]
    found = client.hybrid_search(texts, both, RRFRanker(1), limit=6)[0]
    near = [2, 1, 3, 0, 4, 5]
    ranks = {key: 1 / (2 + best("wine").index(key)) + 1 / (2 + near.index(key)) for key in range(6)}
    assert [hit["id"] for hit in found] == sorted(ranks, key=lambda key: (-np.float32(ranks[key]), key))


def test_rest(server: LocalServer, texts: str) -> None:
    def post(path: str, **body: Any) -> Any:
        request = urllib.request.Request(
            f"{server.uri}/v2/vectordb/{path}",
            json.dumps({"collectionName": texts, **body}).encode(),
            {"Content-Type": "application/json"},
        )
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
            return json.load(response)

    row = {"id": 100, "text": "zebra crossing", "other": [0, 0]}
    assert post("entities/insert", data=[row])["data"]["insertCount"] == 1
    found = post("entities/query", filter="id == 100", outputFields=["vector"])
    np.testing.assert_allclose(found["data"][0]["vector"], direction("zebra crossing"), atol=1e-6)
    found = post("entities/search", data=["zebra"], annsField="vector", limit=1, outputFields=["text"])
    assert found["data"][0]["text"] == "zebra crossing"
    assert post("entities/delete", filter="id == 100")["code"] == 0


def test_failing_provider_rejects_whole_write(client: MilvusClient, models: ModelServer, texts: str) -> None:
    rows = [{"id": 200 + position, "text": f"word {position}", "other": [0, 0]} for position in range(300)]
    models.faults += [Fault(), *[Fault(503, "busy")] * 20]
    with pytest.raises(MilvusException, match=r"call service failed, openai at .*: 503 busy") as caught:
        client.insert(texts, rows)
    assert caught.value.code == 2
    assert client.query(texts, "id >= 200", output_fields=["count(*)"])[0]["count(*)"] == 0
    models.faults.clear()
    with pytest.raises(MilvusException, match="there is an empty string in the input data"):
        client.insert(texts, [{"id": 200, "text": "", "other": [0, 0]}])
    with pytest.raises(MilvusException, match="there is an empty string in the queries"):
        client.search(texts, [""], anns_field="vector", limit=1)


def test_model_is_probed_before_collection_is_created(client: MilvusClient, models: ModelServer) -> None:
    def refused(text: str, function: Function, dimension: int = DIMENSION) -> None:
        with pytest.raises(MilvusException, match=text):
            create(client, "never", function, dimension)
        assert not client.has_collection("never")

    refused(r"the required embedding dim is \[8\], but the embedding obtained .* is \[16\]", embedding(models), 8)
    refused("may not be called: the setting models.addresses", embedding(models, url="http://127.0.0.1:1/v1"))
    refused(r"unsupported text embedding service provider: \[x\]", embedding(models, provider="x"))
    refused("configure the MILVUS_COHERE_API_KEY environment variable", embedding(models, provider="cohere"))
    refused("no installed package brings the local model", embedding(models, provider="local"))


# --- rerankers ------------------------------------------------------------------------------------------------------
def reranker(models: ModelServer, queries: list[str], **params: Any) -> Function:
    provided = {"reranker": "model", "provider": "tei", "endpoint": models.origin, "credential": "mine", **params}
    provided["queries"] = queries
    return Function("rank", FunctionType.RERANK, ["text"], params=provided)


def judged(question: str, keys: list[int]) -> list[tuple[int, float]]:
    """Return keys and scores in the model's order."""
    scores = {key: float(np.float32(word_overlap(question, TEXTS[key]))) for key in keys}
    return sorted(scores.items(), key=lambda one: (-one[1], one[0]))


@pytest.mark.parametrize("provider", ["tei", "vllm"])
def test_model_reranks_hits(client: MilvusClient, models: ModelServer, texts: str, provider: str) -> None:
    questions = ["tree house", "red table"]
    ranker = reranker(models, questions, provider=provider, max_client_batch_size=2)
    vectors = [[4.0, 0.0], [0.0, 0.0]]
    near = [[4, 3, 5, 2], [0, 1, 2, 3]]
    found = client.search(texts, vectors, anns_field="other", limit=4, ranker=ranker, output_fields=["id"])
    for hits, question, keys in zip(found, questions, near, strict=True):
        assert [(hit["id"], hit["distance"]) for hit in hits] == judged(question, keys)
    both = [AnnSearchRequest(vectors, "other", {}, 2), AnnSearchRequest(["wine", "beast"], "vector", {}, 1)]
    found = client.hybrid_search(texts, both, ranker, limit=2, offset=1)
    for hits, question, keys in zip(found, questions, ([4, 3, 3], [0, 1, 4]), strict=True):
        assert [(hit["id"], hit["distance"]) for hit in hits] == judged(question, keys)[1:3]


def test_reranker_failure_is_reported(client: MilvusClient, models: ModelServer, texts: str) -> None:
    models.faults += [Fault(413, '{"error": "batch size 6 > 2", "error_type": "validation"}')] * 3  # 6, 3, 1 texts
    with pytest.raises(MilvusException, match=r"tei at .*: 413 batch size 6 > 2"):
        client.search(texts, [[0.0, 0.0]], anns_field="other", limit=6, ranker=reranker(models, ["a"]))


@pytest.mark.extended
def test_the_examples_of_the_manual(server: LocalServer) -> None:
    """Uses the bundled models, whose weights are on the Hugging Face hub."""
    page = (Path(__file__).resolve().parents[2] / "docs/guides/models.md").read_text()
    first, *others = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    ranked = next(text for text in others if text.startswith("ranker ="))
    text = f"{first}\n{ranked}".replace("http://127.0.0.1:19530", server.uri)
    for name in ("found", "judged"):
        text = text.replace("\nhits = client.search(", f"\nhits = {name} = client.search(", 1)
    names: dict[str, Any] = {}
    exec(text, names)
    assert names["found"][0]["entity"]["text"].startswith("The kite")
    scores = [hit["distance"] for hit in names["judged"]]
    assert len(scores) == 2
    assert scores[0] > scores[1] + 5


def test_remote_grpc_tokenizer(client: MilvusClient, tokenizer: TokenizerServer) -> None:
    """Covers inserts, searches, highlighting and `run_analyzer`; a row that the tokenizer fails on is rejected."""
    analyzer = {"tokenizer": {"type": "grpc", "endpoint": tokenizer.origin}, "filter": ["lowercase"]}
    assert client.run_analyzer("Red 2 wines", analyzer).tokens == ["red", "wines"]
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=99, enable_analyzer=True, analyzer_params=analyzer)
    schema.add_field("words", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_function(Function("count", FunctionType.BM25, ["text"], ["words"]))
    indexes = client.prepare_index_params()
    indexes.add_index("words", metric_type="BM25")
    client.create_collection("words", schema=schema, index_params=indexes, consistency_level="Strong")
    client.insert("words", [{"id": position, "text": text} for position, text in enumerate(TEXTS)])
    how = LexicalHighlighter(highlight_search_text=True)
    (hits,) = client.search("words", ["WINE"], anns_field="words", limit=3, highlighter=how)
    marked = "<em>wine</em> and white <em>wine</em>"
    assert [(hit["id"], hit["highlight"]["text"]["fragments"]) for hit in hits] == [(3, [marked])]
    with pytest.raises(MilvusException, match="returned UNAVAILABLE: not now"):
        client.insert("words", [{"id": 9, "text": "down"}, {"id": 10, "text": "well"}])
    assert client.query("words", "id > 8") == []


def test_a_copy_needs_a_target_that_applies_the_prompts(
    client: MilvusClient, models: ModelServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    create(client, "prompted", embedding(models, search_prompt="Q: ", apply_prompts=True))
    copy_collection(client, client, "prompted", "prompted_copy", lambda _: None)
    client.load_collection("prompted_copy")
    client.search("prompted_copy", ["kettle"], anns_field="vector")
    assert models.calls[-1].body["input"] == ["Q: kettle"]

    monkeypatch.setattr(MilvusServer, "applies_prompts", lambda _: False)
    with pytest.raises(CopyError, match="has apply_prompts in the embedding function embed"):
        copy_collection(client, client, "prompted", "unprompted", lambda _: None)
    assert not client.has_collection("unprompted")
    plans = plan_database(client, "default", keeps_auto_id=True, applies_prompts=False).collections
    assert {plan.name for plan in plans if "cannot move" in "".join(plan.notes)} == {"prompted", "prompted_copy"}


def test_an_insert_writes_nothing_if_one_of_its_batches_fails(client: MilvusClient, models: ModelServer) -> None:
    create(client, "all_or_none", embedding(models, max_client_batch_size=1))
    rows = [{"id": key, "text": f"row {key}", "other": [0, 0]} for key in range(6)]
    models.faults += [Fault()] * 5 + [Fault(body="no vectors")]
    with pytest.raises(MilvusException) as caught:
        client.insert("all_or_none", rows)
    assert caught.value.code == 2
    assert client.query("all_or_none", "id >= 0") == []
