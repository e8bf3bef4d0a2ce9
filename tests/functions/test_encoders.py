"""Models in a directory: their configuration, both engines, and what is refused."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pyarrow as pa
import pytest
from tools.tiny_models import WIDTH, WORDS, write_bert, write_json, write_lookup, write_safetensors

from elanus.functions.encoders import onnx_network
from elanus.functions.encoders.config import Encoding, UnusableModelError
from elanus.functions.encoders.encoder import Encoder, group_by_length, load_encoder
from elanus.functions.encoders.model_files import fetch_model
from elanus.functions.providers import local
from elanus.functions.providers.models import Embedder, Models
from elanus.model.errors import ProviderRefusedError
from elanus.nodes.protocols.codec import through_codec
from elanus.nodes.read_workers.protocol import PrimaryModels
from tests.functions.model_worlds import VECTOR, with_models
from tests.support.services import pause_process

POOLINGS = {
    "cls": lambda rows: rows[0],
    "lasttoken": lambda rows: rows[-1],
    "max": lambda rows: rows.max(axis=0),
    "mean": lambda rows: rows.mean(axis=0),
    "mean_sqrt_len_tokens": lambda rows: rows.sum(axis=0) / len(rows) ** 0.5,
    "weightedmean": lambda rows: np.average(rows, axis=0, weights=range(1, len(rows) + 1)),
}
RANDOM = np.random.default_rng(0)
TEXTS = [" ".join(RANDOM.choice(WORDS[4:], length)) for length in RANDOM.integers(1, 30, 40)]


def load(directory: Path, **options: Any) -> Encoder:
    return load_encoder(fetch_model(str(directory), **options))


def token_rows(table: np.ndarray, text: str) -> np.ndarray:
    return table[[WORDS.index(word) for word in f"[CLS] {text} [SEP]".split()]]


def write_modules(directory: Path, **configs: dict[str, Any]) -> None:
    modules = [{"path": "", "type": "sentence_transformers.models.Transformer"}]
    for number, (kind, config) in enumerate(configs.items(), 1):
        modules.append({"path": f"{number}_{kind}", "type": f"sentence_transformers.models.{kind}"})
        write_json(directory / f"{number}_{kind}" / "config.json", config)
    write_json(directory / "modules.json", modules)


@pytest.mark.parametrize("mode", POOLINGS)
def test_pooling_ignores_padding_and_keeps_the_order(tmp_path: Path, mode: str) -> None:
    table = write_lookup(tmp_path)
    write_modules(tmp_path, Pooling={"pooling_mode": mode})
    expected = [POOLINGS[mode](token_rows(table, text)) for text in TEXTS]
    np.testing.assert_allclose(load(tmp_path).embed(TEXTS), expected, atol=1e-5)


def test_length_dense_layer_and_normalization(tmp_path: Path) -> None:
    table = write_lookup(tmp_path)
    write_modules(tmp_path, Pooling={"pooling_mode_max_tokens": True}, Dense={}, Normalize={})
    write_json(tmp_path / "sentence_bert_config.json", {"max_seq_length": 4})
    weight, bias = table[:3] / WIDTH, table[0, :3]
    write_safetensors(tmp_path / "2_Dense" / "model.safetensors", {"linear.weight": weight, "linear.bias": bias})
    expected = np.tanh(weight @ token_rows(table, "kite owl").max(axis=0) + bias)
    vector = load(tmp_path).embed(["Kite ÖWL bread flour"])[0]
    np.testing.assert_allclose(vector, expected / np.linalg.norm(expected), atol=1e-5)


def test_prompts(tmp_path: Path) -> None:
    table = write_lookup(tmp_path)
    write_json(tmp_path / "config_sentence_transformers.json", {"prompts": {"query": "query ", "passage": "passage "}})
    cases = {
        "passage owl": {},
        "query owl": {"are_queries": True},
        "kite owl": {"prompt": "kite "},
        "owl": {"prompt": ""},
    }
    for text, options in cases.items():
        vector = load(tmp_path).embed(["owl"], **options)[0]
        np.testing.assert_allclose(vector, token_rows(table, text).mean(axis=0), atol=1e-5)
    write_modules(tmp_path, Pooling={"pooling_mode": "mean", "include_prompt": False})
    np.testing.assert_allclose(load(tmp_path).embed(["owl"])[0], token_rows(table, "owl")[1:].mean(axis=0), atol=1e-5)


def test_bert_gives_the_same_results_alone_and_in_a_batch(tmp_path: Path) -> None:
    write_bert(tmp_path)
    encoder = load(tmp_path)
    np.testing.assert_allclose(encoder.embed(TEXTS), [encoder.embed([text])[0] for text in TEXTS], atol=1e-4)
    write_bert(tmp_path, "BertForSequenceClassification")
    reranker = load(tmp_path, is_reranker=True)
    alone = [reranker.score("owl", [text])[0] for text in TEXTS]
    np.testing.assert_allclose(reranker.score("owl", TEXTS), alone, atol=1e-4)


def test_engine_does_not_change_the_revision(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_lookup(tmp_path)
    write_bert(tmp_path)
    revision = fetch_model(str(tmp_path)).revision
    assert load(tmp_path, revision=revision).engine == "onnxruntime"
    monkeypatch.setattr(onnx_network, "is_available", lambda: False)
    assert load(tmp_path, revision=revision).engine == "numpy"
    write_json(tmp_path / "sentence_bert_config.json", {"max_seq_length": 4})
    with pytest.raises(UnusableModelError, match="its files have changed"):
        load(tmp_path, revision=revision)


@pytest.mark.parametrize("has_export", [True, False])
def test_without_onnx_runtime_another_architecture_is_refused_with_the_python_that_has_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_export: bool
) -> None:
    if has_export:
        write_lookup(tmp_path)
    write_bert(tmp_path)
    write_json(tmp_path / "config.json", {"model_type": "mpnet"})
    monkeypatch.setattr(onnx_network, "is_available", lambda: False)
    with pytest.raises(UnusableModelError, match=r"only a standard BERT.* with Python 3\.14"):
        load(tmp_path)


def test_loaded_model_keeps_its_weights_when_its_directory_is_overwritten(tmp_path: Path) -> None:
    write_bert(tmp_path)
    encoder, weights = load(tmp_path), tmp_path / "model.safetensors"
    before = encoder.embed(["owl"])
    weights.write_bytes(bytes(weights.stat().st_size))
    np.testing.assert_array_equal(encoder.embed(["owl"]), before)


def test_batches_are_hardly_padded() -> None:
    lengths = np.random.default_rng(0).integers(5, 30, 64)
    batches = group_by_length(lengths.tolist())
    assert sum(len(batch) * lengths[batch].max() for batch in batches) < 1.07 * lengths.sum()


@pytest.mark.parametrize(
    ("file", "content", "message"),
    [
        ("config.json", {"model_type": "mpnet"}, "no ONNX export"),
        ("config.json", {"model_type": "bert", "auto_map": {"AutoModel": "own.Model"}}, "own code"),
        ("config.json", {"architectures": ["BertForSequenceClassification"]}, "does not embed"),
        ("config.json", [], "configuration is invalid"),
        ("modules.json", [{"path": "", "type": "own.Transformer"}], "own code"),
        ("modules.json", [{"path": "..", "type": "sentence_transformers.models.Pooling"}], "has no ../config.json"),
        ("modules.json", [{"path": "1_LSTM", "type": "sentence_transformers.models.LSTM"}], "1_LSTM is not supported"),
        ("model.onnx", "damaged", "cannot be loaded"),
        ("model.safetensors", "damaged", "cannot be loaded"),
        ("tokenizer.json", {}, "cannot be loaded"),
    ],
)
def test_unusable_model_is_refused_with_the_cause(tmp_path: Path, file: str, content: Any, message: str) -> None:
    write_bert(tmp_path)
    write_json(tmp_path / file, content)
    with pytest.raises(UnusableModelError, match=message):
        load(tmp_path)


def embedder(models: Models, directory: Path) -> Embedder:
    return models.embedder({"provider": "local", "model_name": str(directory)}, VECTOR)


def processes_of(directory: Path) -> list[psutil.Process]:
    return [
        child
        for child in psutil.Process().children()
        if str(directory) in (child.as_dict(["cmdline"])["cmdline"] or ())
    ]


@pytest.mark.extended
def test_query_is_embedded_while_ingestion_is_stuck(tmp_path: Path) -> None:
    write_bert(tmp_path)

    async def work(models: Models) -> None:
        model = embedder(models, tmp_path)
        stored = await model.embed(pa.array(["owl"]))
        (ingestion,) = processes_of(tmp_path)
        assert ingestion.nice() == min(19, psutil.Process().nice() + local.INGESTION_NICENESS)
        pause_process(ingestion.pid)
        insert = asyncio.ensure_future(model.embed(pa.array(TEXTS)))
        np.testing.assert_array_equal(await model.embed_queries(pa.array(["owl"])), stored)
        assert not insert.done()
        ingestion.resume()
        assert len(await insert) == len(TEXTS)

    with_models(work)


@pytest.mark.extended
def test_least_recently_used_model_is_unloaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local, "MODELS_MAX", 2)

    async def work(models: Models) -> list[int]:
        for name in "abac":
            await embedder(models, tmp_path / name).embed(pa.array(["owl"]))
        return [len(processes_of(tmp_path / name)) for name in "abc"]

    for name in "abc":
        write_bert(tmp_path / name)
    assert with_models(work)[0] == [1, 0, 1]


@pytest.mark.slow
def test_read_workers_long_text_fails_only_its_own_call(tmp_path: Path) -> None:
    table = write_lookup(tmp_path)
    architecture = {"model_type": "bert", "max_position_embeddings": 8192, "num_attention_heads": 16}
    write_json(tmp_path / "config.json", architecture)

    async def work(models: Models) -> None:
        models.local._bytes_max = 12 * 16 * 100**2
        models.local = through_codec(models.local, PrimaryModels)
        assert (await models.local.inspect(str(tmp_path), "", Encoding())).encoding.tokens_max == 100
        batches = [["owl", "owl " * 500], *([text] for text in TEXTS)]
        calls = (embedder(models, tmp_path).embed(pa.array(texts)) for texts in batches)
        refusal, *vectors = await asyncio.gather(*calls, return_exceptions=True)
        assert isinstance(refusal, ProviderRefusedError) and "(for the text of row 1)" in refusal.message
        expected = [token_rows(table, text).mean(axis=0) for text in TEXTS]
        np.testing.assert_allclose(np.concatenate(vectors), expected, atol=1e-5)

    with_models(work)
