"""A plug-in that fails, or changes, costs only what needs it, and is named."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from pymilvus import DataType, Function, FunctionType, MilvusException

import elanus
from tests.support import packages
from tests.support.servers import LocalServer

pytestmark = [pytest.mark.slow, pytest.mark.extended]

SOURCE = """
import ctypes, enum, os, re
import numpy as np
from elanus.index.contract import BestRows
from elanus.index.declaration import FLOAT_TYPES, Declaration
from elanus.model.types import Metric

IS_UPGRADED = bool(os.environ.get("IS_UPGRADED"))

class Scan(Declaration):
    name, data_types, metrics = "SCAN", FLOAT_TYPES, frozenset([Metric.L2])

    def build(self, resolved, vectors, threads):
        ctypes.c_char.from_buffer(vectors)
        return vectors.tobytes()

    def load(self, data):
        if IS_UPGRADED:
            raise OSError("another format")
        return ScanIndex(data)

class ScanIndex:
    index_type, metric, scores_exactly, dimension = "SCAN", Metric.L2, True, 2

    def __init__(self, data):
        self.vectors = np.frombuffer(data, np.float32).reshape(-1, 2)
        self.row_count, self.size_bytes = len(self.vectors), len(data)

    def search(self, queries, k, mask, params):
        ctypes.c_char.from_buffer(queries)
        scores = ((queries[:, None] - self.vectors) ** 2).sum(axis=2)
        rows = np.argsort(scores, kind="stable")[:, : k - (k == 7)]
        return BestRows(np.take_along_axis(scores, rows, 1), rows)

    def candidates(self, k, params):
        return k

    def params_for(self, k, rank, params):
        return params

    def cost_us(self, k, params):
        return 0.001

class Words:
    name, version = "words", "1"

    def tokenize(self, texts, parameters):
        if any(len(text) > 50 for text in texts):
            raise ValueError("too long")
        return [[(match[0], *match.span()) for match in re.finditer(r"\\w+", text)] for text in texts]

class Lengths:
    revision = "2" if IS_UPGRADED else "1"

    def __call__(self, texts):
        return np.array([[len(text), 1] for text in texts], np.float32)

class Unversioned(Lengths):
    revision = None

    @property
    def version(self):
        raise RuntimeError("no metadata")

unversioned = Unversioned()

class LazyProxy:
    @property
    def __class__(self):
        raise RuntimeError("not configured")

class Enumerated(Lengths):
    revision = LazyProxy()
    version = enum.Enum("Weights", {"CURRENT": "r3"}, type=str).CURRENT
"""
ENTRY_POINTS = {
    "elanus.indexes": {"SCAN": "failing:Scan"},
    "elanus.analyzers": {"words": "failing:Words"},
    "elanus.embeddings": {
        "lengths": "failing:Lengths",
        "absent": "no_such_module:Model",
        "enumerated": "failing:Enumerated",
        "unversioned": "failing:unversioned",
    },
}


@contextmanager
def serve(directory: Path) -> Iterator[Any]:
    server = LocalServer(directory / "data")
    try:
        with closing(elanus.connect(server.wait_ready().uri)) as client:
            yield client
    finally:
        server.kill()


def create(client: Any) -> None:
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    matching = {"enable_analyzer": True, "enable_match": True, "analyzer_params": {"tokenizer": "words"}}
    schema.add_field("text", DataType.VARCHAR, max_length=99, **matching)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    model = {"provider": "local", "model_name": "lengths", "revision": "main"}  # A plug-in ignores `revision`.
    schema.add_function(Function("embed", FunctionType.TEXTEMBEDDING, ["text"], ["vector"], params=model))
    for _ in range(2):
        client.create_collection("docs", schema=schema, consistency_level="Strong")
    client.insert("docs", [{"id": key, "text": "a kite" if key else "a"} for key in range(1100)])
    client.flush("docs")
    client.create_index("docs", client.prepare_index_params("vector", index_type="SCAN", metric_type="L2"))
    client.load_collection("docs")


def test_each_failure_is_contained_and_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    packages.install(tmp_path, {"failing": SOURCE}, ENTRY_POINTS)
    monkeypatch.setenv("PYTHONPATH", packages.python_path(tmp_path))
    with serve(tmp_path) as client:
        create(client)
        assert client.search("docs", ["b"], limit=1)[0][0]["id"] == 0
        with pytest.raises(MilvusException, match=r"index type SCAN, search: .* must have the shape"):
            client.search("docs", ["b"], limit=7)
        with pytest.raises(MilvusException, match=r"field text, row 2: analyzer words: .*too long"):
            client.insert("docs", [{"id": 2000 + row, "text": "long " * (15 if row == 2 else 1)} for row in range(5)])
        assert len(client.query("docs", "text_match(text, 'kite')")) == 1099

    monkeypatch.setenv("IS_UPGRADED", "1")
    with serve(tmp_path) as client:
        assert client.search("docs", [[1, 1]], limit=1)[0][0]["id"] == 0
        warnings = {warning["kind"]: warning["message"] for warning in client._post("/elanus/status", {})["warnings"]}
        assert "index type SCAN, load: OSError: another format" in warnings["index_not_loaded"]
        with pytest.raises(MilvusException, match="its revision is 2, and the function's is 1"):
            client.search("docs", ["b"], limit=1)


def create_with_model(client: Any, model_name: str, **properties: str) -> str | None:
    """Create a collection that embeds with a plug-in, and return the revision that its function records."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=99)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=2)
    model = {"provider": "local", "model_name": model_name}
    schema.add_function(Function("embed", FunctionType.TEXTEMBEDDING, ["text"], ["vector"], params=model))
    client.drop_collection("docs")
    client.create_collection("docs", schema=schema, properties=properties)
    return client.describe_collection("docs")["functions"][0]["params"].get("plugin_revision")


def test_a_revision_is_recorded_only_if_declared_and_checked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    packages.install(tmp_path, {"failing": SOURCE}, ENTRY_POINTS)
    monkeypatch.setenv("PYTHONPATH", packages.python_path(tmp_path))
    with serve(tmp_path) as client:
        assert create_with_model(client, "lengths") == "1"
        assert create_with_model(client, "enumerated") == "r3"
        assert create_with_model(client, "unversioned") is None
        with pytest.raises(MilvusException, match="no_such_module"):
            create_with_model(client, "absent")
        for model_name in ("lengths", "absent"):
            assert create_with_model(client, model_name, disable_func_runtime_check="true") is None
