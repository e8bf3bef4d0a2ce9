"""Real models against the results of sentence-transformers, which `tools/reference_vectors.py` recorded.

They need the Hugging Face hub or its cache. With `-s`, each test prints the engine that ran its model.
"""

from __future__ import annotations

from importlib.resources import as_file, files
from pathlib import Path

import numpy as np
import pyarrow.parquet
import pytest
from huggingface_hub import constants
from tools.reference_vectors import EMBEDDING_MODELS, FILE, QUERY, RERANKER, TEXTS

from elanus.functions.encoders.encoder import load_encoder
from elanus.functions.encoders.model_files import fetch_model, fetch_snapshot
from elanus.functions.encoders.names import BUILTINS, DEFAULT_EMBEDDING, DEFAULT_RERANKER

pytestmark = pytest.mark.extended
MINILM = EMBEDDING_MODELS[0]


def reference(name: str) -> np.ndarray:
    with np.load(FILE) as results:
        return results[name]


def lowest_cosine(vectors: np.ndarray, expected: np.ndarray) -> float:
    norms = np.linalg.norm(vectors, axis=1) * np.linalg.norm(expected, axis=1)
    return float(((vectors * expected).sum(axis=1) / norms).min())


@pytest.mark.parametrize(
    "name", [DEFAULT_EMBEDDING, *(pytest.param(name, marks=pytest.mark.soak) for name in EMBEDDING_MODELS)]
)
def test_vectors_equal_the_reference(name: str) -> None:
    encoder = load_encoder(fetch_model(name))
    vectors, expected = encoder.embed(TEXTS), reference(MINILM if name == DEFAULT_EMBEDDING else name)
    print(f"{name} ran on {encoder.engine}: cosine {lowest_cosine(vectors, expected):.7f}")
    assert lowest_cosine(vectors, expected) >= 0.9999
    np.testing.assert_allclose(np.linalg.norm(vectors, axis=1), np.linalg.norm(expected, axis=1), rtol=1e-3)


def test_default_model_reproduces_the_demos_embeddings() -> None:
    with as_file(files("elanus.app").joinpath("sample", "queries.parquet")) as path:
        table = pyarrow.parquet.read_table(path).slice(0, 5)
    vectors = load_encoder(fetch_model(DEFAULT_EMBEDDING)).embed(table["text"].to_pylist())
    assert lowest_cosine(vectors, np.array(table["embedding"].to_pylist(), np.float32)) > 0.999


def test_onnx_export_equals_the_reference() -> None:
    """The export has no sentence-transformers files, so it reads further into the last text than the original."""
    encoder = load_encoder(fetch_model("Xenova/all-MiniLM-L6-v2"))
    assert encoder.engine == "onnxruntime"
    assert lowest_cosine(encoder.embed(TEXTS[:-1]), reference(MINILM)[:-1]) >= 0.9999


@pytest.mark.parametrize("name", [DEFAULT_RERANKER, pytest.param(RERANKER, marks=pytest.mark.soak)])
def test_scores_equal_the_reference(name: str) -> None:
    encoder = load_encoder(fetch_model(name, is_reranker=True))
    print(f"{name} ran on {encoder.engine}")
    np.testing.assert_allclose(encoder.score(QUERY, TEXTS), reference(RERANKER), atol=1e-3)


def test_offline_cache_of_another_commit_serves_only_the_same_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = fetch_snapshot(BUILTINS[DEFAULT_EMBEDDING].original)
    snapshot = tmp_path / original.parents[1].name / "snapshots" / ("a" * 40)
    snapshot.mkdir(parents=True)
    for name in ("vocab.txt", "model.safetensors"):
        (snapshot / name).symlink_to(original / name)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    encoder = load_encoder(fetch_model(DEFAULT_EMBEDDING))
    assert encoder.engine == "numpy"
    assert lowest_cosine(encoder.embed(TEXTS), reference(MINILM)) >= 0.9999
    (snapshot / "model.safetensors").unlink()
    (snapshot / "model.safetensors").write_text("other weights")
    with pytest.raises(OSError, match="cannot download"):
        fetch_model(DEFAULT_EMBEDDING)
