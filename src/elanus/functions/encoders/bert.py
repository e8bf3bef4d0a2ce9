"""BERT (Devlin et al. 2018) in NumPy, for a model without an ONNX export or a machine without ONNX Runtime."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt
from threadpoolctl import threadpool_limits

from elanus.functions.encoders.config import Architecture
from elanus.functions.encoders.tokenizer import TokenBatch

Floats = npt.NDArray[np.float32]
_GELU_ROWS: Final = 16
"""Rows per call of `gelu`, so that its intermediate arrays stay in the CPU's cache."""
_STORED_TYPES: Final = {"F32": "<f4", "F16": "<f2", "BF16": "<u2", "F64": "<f8"}


class BertNetwork:
    """A network that computes on the calling thread, and that threads may share.

    It limits this process's BLAS to one thread: the matrices are small, and on a busy machine several threads that wait
    for each other take fifty times as long.
    """

    engine = "numpy"

    def __init__(self, weights: Mapping[str, Floats], architecture: Architecture) -> None:
        threadpool_limits(1, "blas")
        self._architecture = architecture
        self._weights = {_standard_name(name): values for name, values in weights.items()}

    def embed_tokens(self, batch: TokenBatch) -> Floats:
        summed = (
            self._weights["embeddings.word_embeddings.weight"][batch.input_ids]
            + self._weights["embeddings.position_embeddings.weight"][: batch.input_ids.shape[1]]
            + self._weights["embeddings.token_type_embeddings.weight"][batch.token_type_ids]
        )
        hidden = self._norm("embeddings.LayerNorm", summed.reshape(-1, summed.shape[2]))  # (inputs × tokens, width)
        padding_bias = np.where(batch.attention_mask, 0, -np.inf).astype(np.float32)
        for layer in range(self._architecture.num_hidden_layers):
            hidden = self._layer(f"encoder.layer.{layer}", hidden, padding_bias)
        return hidden.reshape(summed.shape)

    def classify(self, batch: TokenBatch) -> Floats:
        pooled = np.tanh(self._linear("pooler.dense", self.embed_tokens(batch)[:, 0]))
        return self._linear("classifier", pooled)

    def _layer(self, name: str, hidden: Floats, padding_bias: Floats) -> Floats:
        attended = self._attention(f"{name}.attention.self", hidden, padding_bias)
        attended = self._linear(f"{name}.attention.output.dense", attended)
        hidden = self._norm(f"{name}.attention.output.LayerNorm", hidden + attended)
        inner = self._linear(f"{name}.intermediate.dense", hidden)
        for start in range(0, len(inner), _GELU_ROWS):
            inner[start : start + _GELU_ROWS] = gelu(inner[start : start + _GELU_ROWS])
        return self._norm(f"{name}.output.LayerNorm", hidden + self._linear(f"{name}.output.dense", inner))

    def _attention(self, name: str, hidden: Floats, padding_bias: Floats) -> Floats:
        by_head = (*padding_bias.shape, self._architecture.num_attention_heads, -1)
        query, key, value = (  # (inputs, heads, tokens, width of a head)
            self._linear(f"{name}.{part}", hidden).reshape(by_head).swapaxes(1, 2) for part in ("query", "key", "value")
        )
        scores = (query / np.float32(np.sqrt(query.shape[3]))) @ key.swapaxes(2, 3)
        scores += padding_bias[:, None, None, :]
        scores -= scores.max(axis=-1, keepdims=True)
        np.exp(scores, out=scores)
        attended = (scores @ value) / scores.sum(axis=-1, keepdims=True)
        return np.asarray(attended.swapaxes(1, 2).reshape(hidden.shape))

    def _linear(self, name: str, rows: Floats) -> Floats:
        return np.asarray(rows @ self._weights[f"{name}.weight"].T + self._weights[f"{name}.bias"])

    def _norm(self, name: str, rows: Floats) -> Floats:
        centred = rows - rows.mean(axis=-1, keepdims=True)
        scale = np.sqrt(np.square(centred).mean(axis=-1, keepdims=True) + self._architecture.layer_norm_eps)
        return np.asarray(centred / scale * self._weights[f"{name}.weight"] + self._weights[f"{name}.bias"])


def _standard_name(name: str) -> str:
    """Return a tensor's name without a task model's prefix, and without TensorFlow's terms."""
    return name.removeprefix("bert.").replace(".gamma", ".weight").replace(".beta", ".bias")


def gelu(x: Floats) -> Floats:
    """Return GELU(x). erf follows Abramowitz and Stegun 7.1.26, with an error below 1.5e-7."""
    z = np.abs(x) / np.float32(np.sqrt(2.0))
    t = 1.0 / (1.0 + 0.3275911 * z)
    series = t * (0.254829592 + t * (-0.284496736 + t * (1.421413741 + t * (-1.453152027 + t * 1.061405429))))
    erf = np.sign(x) * (1.0 - series * np.exp(-z * z))
    return np.asarray(0.5 * x * (1.0 + erf), dtype=np.float32)


def read_safetensors(path: Path, *, copies: bool = False) -> dict[str, Floats]:
    """Return the float arrays of a safetensors file: an 8-byte header length, a JSON header, then raw values.

    Aligned float32 arrays stay mapped, so processes share them, unless `copies` is set. The others are converted.
    """
    data = np.asarray(np.memmap(path, dtype=np.uint8, mode="r"))
    length = int.from_bytes(data[:8].tobytes(), "little")
    header = msgspec.json.decode(data[8 : 8 + length].tobytes())
    arrays: dict[str, Floats] = {}
    for name, entry in header.items():
        if isinstance(entry, dict) and entry.get("dtype") in _STORED_TYPES:
            start, end = entry["data_offsets"]
            values = data[8 + length + start : 8 + length + end].view(_STORED_TYPES[entry["dtype"]])
            if entry["dtype"] == "BF16":
                values = (values.astype(np.uint32) << 16).view(np.float32)
            arrays[name] = values.astype(np.float32, copy=copies or not values.flags.aligned).reshape(entry["shape"])
    return arrays
