"""Servers that load models from a mock hub: recorded revisions, the operator's list and the memory budget."""

from __future__ import annotations

import hashlib
import json
import threading
from collections.abc import Callable, Iterator
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import msgspec
import numpy as np
import pytest
from pymilvus import DataType, Function, FunctionType, MilvusClient, MilvusException
from tools.tiny_models import WIDTH, write_bert, write_json, write_lookup

from elanus.app import cli
from elanus.app.config.settings import AccessSettings, ServerSettings, Settings
from elanus.app.server.roles import _is_shared
from elanus.functions.encoders.config import Encoding
from elanus.functions.providers.local import EMBEDDINGS, ArrayReply, Task
from elanus.functions.providers.worker import ModelWorker
from tests.access.served import call
from tests.functions.test_encoders import load, token_rows
from tests.support.servers import LocalServer
from tests.support.waiting import wait_until

FIRST, SECOND = "1" * 40, "2" * 40
Serve = Callable[..., LocalServer]


class MockHub(ThreadingHTTPServer):
    """Serves the repository `team/lookup` from one directory for each commit."""

    def __init__(self, root: Path) -> None:
        super().__init__(("127.0.0.1", 0), HubHandler)
        self.root, self.main = root, FIRST
        self.tables = {commit: write_lookup(root / commit, seed) for seed, commit in enumerate((FIRST, SECOND))}
        self.claimed_sizes: dict[str, int] = {}
        self.downloads: list[str] = []
        self.paths: list[str] = []


class HubHandler(BaseHTTPRequestHandler):
    server: MockHub

    def do_GET(self) -> None:
        hub, path = self.server, self.path.partition("?")[0]
        hub.paths.append(path)
        commit = next((commit for commit in hub.tables if commit in path), hub.main)
        if "/team/lookup" not in path:
            self.send_error(404)
            return
        if path.startswith("/api/"):
            sizes = {file.name: file.stat().st_size for file in (hub.root / commit).iterdir()} | hub.claimed_sizes
            siblings = [{"rfilename": name, "size": size} for name, size in sizes.items()]
            body = json.dumps({"id": "team/lookup", "sha": commit, "siblings": siblings}).encode()
        else:
            hub.downloads.append(name := path.rpartition("/")[2])
            body = (hub.root / commit / name).read_bytes()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", hashlib.sha256(body).hexdigest())
        self.send_header("X-Repo-Commit", commit)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MockHub]:
    with MockHub(tmp_path / "hub") as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "cache"))
        monkeypatch.setenv("HF_HUB_OFFLINE", "0")
        # One that is meant for the real hub may be too long for the HTTP library's wait for a connection.
        monkeypatch.delenv("HF_HUB_ETAG_TIMEOUT", raising=False)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        yield server
        server.shutdown()


def function(model: str, **params: str) -> Function:
    params = {"provider": "local", "model_name": model, **params}
    return Function("embed", FunctionType.TEXTEMBEDDING, ["text"], ["vector"], params=params)


def create(client: MilvusClient, model: str, **params: str) -> None:
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=99)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=WIDTH)
    schema.add_function(function(model, **params))
    indexes = client.prepare_index_params("vector", metric_type="L2")
    client.create_collection("notes", schema=schema, index_params=indexes, consistency_level="Strong")


def recorded_revision(client: MilvusClient) -> str:
    return client.describe_collection("notes")["functions"][0]["params"]["revision"]


@pytest.mark.extended
def test_revision_outlasts_the_branch(
    hub: MockHub, serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub.claimed_sizes = {"modeling.py": 1, "pytorch_model.bin": 1}
    server = serve()
    client = MilvusClient(server.uri)
    create(client, "team/lookup")
    assert set(hub.downloads) == {"config.json", "vocab.txt", "model.onnx"}
    hub.main = SECOND
    create(client, "team/lookup")
    altered = function("team/lookup", ingestion_prompt="passage ", search_prompt="query ")
    client.alter_collection_function("notes", "embed", altered)
    assert recorded_revision(client) == FIRST
    stored, query = (token_rows(hub.tables[FIRST], text).mean(axis=0) for text in ("passage owl", "query owl"))

    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "cache of another node"))
    server.kill()
    server = serve()
    MilvusClient(server.uri).insert("notes", [{"id": 1, "text": "owl"}])

    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    server.kill()
    ((hit,),) = MilvusClient(serve().uri).search("notes", ["owl"], output_fields=["vector"])
    np.testing.assert_allclose(hit["vector"], stored, atol=1e-5)
    assert hit["distance"] == pytest.approx(np.square(stored - query).sum(), abs=1e-4)


@pytest.mark.extended
def test_cached_model_needs_no_hub_and_sends_no_telemetry(hub: MockHub, serve: Serve) -> None:
    server = serve()
    create(MilvusClient(server.uri), "team/lookup")
    assert all("team/lookup" in path for path in hub.paths)
    server.kill()
    hub.paths.clear()
    MilvusClient(serve().uri).insert("notes", [{"id": 1, "text": "owl"}])
    assert hub.paths == []


@pytest.mark.extended
def test_pooling_is_chosen_once_and_then_kept(serve: Serve, tmp_path: Path) -> None:
    server = serve()
    client = MilvusClient(server.uri)
    rows = token_rows(write_lookup(tmp_path / "export", has_pooling=True), "owl kite")
    export, plain, described = (str(tmp_path / name) for name in ("export", "plain", "described"))
    for directory in (plain, described):
        write_lookup(Path(directory))
    write_json(Path(described, "modules.json"), [{"path": "1_Pooling", "type": "sentence_transformers.models.Pooling"}])
    write_json(Path(described, "1_Pooling/config.json"), {"pooling_mode_cls_token": True})

    def check(model: str, vector: np.ndarray, warning: str, **params: str) -> dict[str, str]:
        """Create the collection twice, alter its function, and return the recorded parameters."""
        client.drop_collection("notes")
        for _ in range(2):
            create(client, model, **params)
        client.alter_collection_function("notes", "embed", function(model, search_prompt="query "))
        client.insert("notes", [{"id": 1, "text": "owl kite"}])
        np.testing.assert_allclose(client.get("notes", [1])[0]["vector"], vector, atol=1e-5)
        warnings = [one for one in call(server, "/elanus/status")["warnings"] if one["kind"] == "model_pooling"]
        assert [warning in one["message"] for one in warnings] == [True] * bool(warning)
        return client.describe_collection("notes")["functions"][0]["params"]

    recorded = check(export, rows.max(axis=0), "")
    assert (recorded["pooling"], recorded["pooling_source"]) == ("sentence_embedding", "graph")
    check(export, rows[[0, 1, 3]].mean(axis=0), "", pooling="mean", max_tokens="3")
    assert check(described, rows[0], "")["pooling"] == "cls"
    assumed = check(plain, rows.mean(axis=0), "does not say how")
    assert check(plain, rows.mean(axis=0), "does not say how", **assumed) == assumed
    # This is all that a function of 0.3.0, or its copy, has.
    assert "pooling" not in check(export, rows.mean(axis=0), "not the model's own", revision=recorded["revision"])
    server.kill()
    server = serve()
    wait_until(lambda: "model_pooling" in str(call(server, "/elanus/status")["warnings"]))


@pytest.mark.extended
def test_only_a_new_function_exceeds_the_length_of_its_model(serve: Serve, tmp_path: Path) -> None:
    model = tmp_path / "model"
    write_lookup(model)
    write_json(model / "sentence_bert_config.json", {"max_seq_length": 6})
    client = MilvusClient(serve().uri)

    def read_length() -> str:
        return str(client.describe_collection("notes")["functions"][0]["params"]["max_tokens"])

    create(client, str(model))  # Release 0.4.0 recorded the same for any greater length.
    create(client, str(model), max_tokens="10")
    client.alter_collection_function("notes", "embed", function(str(model), max_tokens="10"))
    assert read_length() == "6"
    client.drop_collection("notes")
    create(client, str(model), max_tokens="10")
    assert read_length() == "10"
    with pytest.raises(MilvusException, match="different parameters"):
        create(client, str(model), max_tokens="11")


def test_decoder_runs_without_earlier_tokens(tmp_path: Path) -> None:
    table = write_lookup(tmp_path, has_past=True)
    np.testing.assert_allclose(load(tmp_path).embed(["owl"])[0], token_rows(table, "owl").mean(axis=0), atol=1e-5)


def run_worker(directory: Path, task: Task, encoding: Encoding, bytes_max: int = 0) -> ArrayReply:
    worker = ModelWorker(EMBEDDINGS, str(directory), "", bytes_max, encoding)
    return msgspec.msgpack.decode(worker.handle(msgspec.msgpack.encode(task)), type=ArrayReply)


def test_lengths_and_dimension_follow_the_function_and_the_model(tmp_path: Path) -> None:
    table = write_lookup(tmp_path)
    write_json(tmp_path / "config.json", {"model_type": "bert", "max_position_embeddings": 12})
    write_json(tmp_path / "sentence_bert_config.json", {"max_seq_length": 6})
    write_json(tmp_path / "tokenizer_config.json", {"model_max_length": "12"})
    write_json(tmp_path / "config_sentence_transformers.json", {"truncate_dim": 2})
    replies = [run_worker(tmp_path, Task([]), Encoding(tokens_max=asked)) for asked in (0, 4, 10, 100)]
    assert [reply.encoding.tokens_max for reply in replies] == [6, 4, 10, 12]
    text = "owl " * 7 + "kite"
    for dimension in (2, WIDTH):
        reply = run_worker(tmp_path, Task([text], dimension=dimension), Encoding(tokens_max=10))
        expected = token_rows(table, text).mean(axis=0)[:dimension]
        np.testing.assert_allclose(np.frombuffer(reply.data, reply.dtype), expected, atol=1e-5)


def test_long_texts_stay_within_the_budget(tmp_path: Path) -> None:
    write_lookup(tmp_path)
    write_json(
        tmp_path / "config.json", {"model_type": "bert", "max_position_embeddings": 8192, "num_attention_heads": 16}
    )
    run = partial(run_worker, tmp_path, bytes_max=12 * 16 * 100**2)
    encoding = run(Task([]), Encoding()).encoding
    assert encoding.tokens_max == 100
    assert run(Task(["owl " * 500]), encoding).data == run(Task(["owl " * 98]), Encoding()).data
    assert not run(Task(["owl " * 150]), Encoding()).refusal
    assert run(Task(["owl " * 500]), Encoding()).is_too_long


@pytest.mark.extended
def test_refusals_download_no_weights(hub: MockHub, serve: Serve, tmp_path: Path) -> None:
    hub.claimed_sizes = {"model.onnx": 1 << 40}
    client = MilvusClient(
        serve("--access", "--set", f"models.allowed=team/*, {tmp_path}/own/*").uri, token="root:Milvus"
    )
    for model, message in {
        "team/lookup": "the memory budget allows",
        "team/misspelt": "answers 404",
        "other/lookup": "models.allowed",
        f"{hub.root}/{FIRST}": "models.allowed",
        f"{tmp_path}/own/../hub/{FIRST}": "absolute path",
    }.items():
        with pytest.raises(MilvusException, match=message) as refusal:
            create(client, model)
        assert refusal.value.code == 1100
    assert set(hub.downloads) == {"config.json"}
    assert not client.list_collections()


@pytest.mark.parametrize(
    ("settings", "allowed"),
    [
        (Settings(server=ServerSettings(host="127.0.0.1")), ("*",)),
        (Settings(server=ServerSettings(host="0.0.0.0")), ()),
        (Settings(access=AccessSettings(enabled=True)), ()),
    ],
)
def test_shared_server_allows_no_model_by_default(settings: Settings, allowed: tuple[str, ...]) -> None:
    assert settings.models.allowance({}, is_shared=_is_shared(settings)).local_models == allowed


@pytest.mark.extended
def test_import_embeds_and_search_reranks_with_directories(
    serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    uri = serve().uri
    monkeypatch.chdir(tmp_path)
    write_lookup(Path("model"))
    write_bert(Path("reranker"), "BertForSequenceClassification")
    Path("notes.csv").write_text("id,text\n1,kite owl\n2,bread flour\n")
    cli.main(["import", "notes.csv", "--to", uri, "--embed", "text", "--model", "model", "--yes", "--no-wait"])
    client = MilvusClient(uri)
    assert len(recorded_revision(client)) == 64
    assert client.search("notes", ["flour bread"], consistency_level="Strong")[0][0]["id"] == 2
    params = {"reranker": "model", "provider": "local", "model_name": str(tmp_path / "reranker"), "queries": ["owl"]}
    hits = client.search("notes", ["owl"], ranker=Function("rank", FunctionType.RERANK, ["text"], params=params))[0]
    scores = load(tmp_path / "reranker", is_reranker=True).score("owl", ["kite owl", "bread flour"])
    assert {hit["id"]: hit["distance"] for hit in hits} == pytest.approx({1: scores[0], 2: scores[1]}, abs=1e-4)
