"""Writes tiny models with random weights, so that tests and `smoke.py` can run both engines without a download."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "kite", "owl", "bread", "flour", "query", "passage"]
WIDTH, POSITIONS = 16, 32


def write_json(path: Path, value: Any) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(value))


def write_safetensors(path: Path, arrays: Mapping[str, np.ndarray]) -> None:
    header, body = {}, b""
    for name, array in arrays.items():
        offsets = [len(body), len(body) + array.nbytes]
        header[name] = {"dtype": f"F{8 * array.itemsize}", "shape": array.shape, "data_offsets": offsets}
        body += array.tobytes()
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    path.write_bytes(len(text).to_bytes(8, "little") + text + body)


def _write_config(directory: Path, **config: Any) -> None:
    write_json(directory / "config.json", {"model_type": "bert", "max_position_embeddings": POSITIONS, **config})
    (directory / "vocab.txt").write_text("\n".join(WORDS) + "\n")


def write_bert(directory: Path, architecture: str = "BertModel") -> None:
    """Write a BERT with one layer and two heads, as safetensors."""
    _write_config(directory, num_hidden_layers=1, num_attention_heads=2, architectures=[architecture])
    shapes: dict[str, tuple[int, ...]] = {
        "embeddings.word_embeddings": (len(WORDS), WIDTH),
        "embeddings.position_embeddings": (POSITIONS, WIDTH),
        "embeddings.token_type_embeddings": (2, WIDTH),
        "embeddings.LayerNorm": (WIDTH,),
        "encoder.layer.0.attention.output.LayerNorm": (WIDTH,),
        "encoder.layer.0.output.LayerNorm": (WIDTH,),
        "encoder.layer.0.intermediate.dense": (2 * WIDTH, WIDTH),
        "encoder.layer.0.output.dense": (WIDTH, 2 * WIDTH),
        "pooler.dense": (WIDTH, WIDTH),
        "classifier": (1, WIDTH),
    }
    for name in ("self.query", "self.key", "self.value", "output.dense"):
        shapes[f"encoder.layer.0.attention.{name}"] = (WIDTH, WIDTH)
    random, arrays = np.random.default_rng(0), {}
    for name, shape in shapes.items():
        arrays[f"{name}.weight"] = random.normal(0, 0.5, shape).astype(np.float32)
        arrays[f"{name}.bias"] = random.normal(0, 0.1, shape[0]).astype(np.float16)
    write_safetensors(directory / "model.safetensors", arrays)


def write_lookup(directory: Path, seed: int = 0, *, has_pooling: bool = False, has_past: bool = False) -> np.ndarray:
    """Write an ONNX model whose hidden state for each token is its row of the returned table.

    With `has_pooling`, the graph also has the output `sentence_embedding`: the maximum over the tokens. With
    `has_past`, it demands the cache of earlier tokens, as a decoder's export does.
    """
    _write_config(directory)
    table = np.random.default_rng(seed).normal(size=(len(WORDS), WIDTH)).astype(np.float32)
    float32, int64 = 1, 7  # These and the field numbers are those of onnx.proto.
    node = _message((1, b"table"), (1, b"input_ids"), (2, b"last_hidden_state"), (4, b"Gather"))
    tensor = _message((1, len(WORDS)), (1, WIDTH), (2, float32), (8, b"table"), (9, table.tobytes()))
    ids, hidden = (
        _message((1, name), (2, _message((1, _message((1, element))))))
        for name, element in ((b"input_ids", int64), (b"last_hidden_state", float32))
    )
    graph = _message((1, node), (2, b"lookup"), (5, tensor), (11, ids), (12, hidden))
    if has_past:
        sizes = _message((2, b"batch")), _message((1, 2)), _message((2, b"past")), _message((1, 8))
        kind = _message((1, _message((1, float32), (2, _message(*((1, size) for size in sizes))))))
        graph += _message((11, _message((1, b"past_key_values.0.key"), (2, kind))))
    if has_pooling:
        axes, keeps_axis = _message((1, b"axes"), (8, 1), (20, 7)), _message((1, b"keepdims"), (3, 0), (20, 2))
        pool = _message(
            (1, b"last_hidden_state"), (2, b"sentence_embedding"), (4, b"ReduceMax"), (5, axes), (5, keeps_axis)
        )
        pooled = _message((1, b"sentence_embedding"), (2, _message((1, _message((1, float32))))))
        graph += _message((1, pool), (12, pooled))
    (directory / "model.onnx").write_bytes(_message((1, 8), (7, graph), (8, _message((2, 13)))))
    return table


def _message(*fields: tuple[int, int | bytes]) -> bytes:
    encoded = b""
    for number, value in fields:
        if isinstance(value, int):
            encoded += _varint(number << 3) + _varint(value)
        else:
            encoded += _varint(number << 3 | 2) + _varint(len(value)) + value
    return encoded


def _varint(value: int) -> bytes:
    return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + _varint(value >> 7)
