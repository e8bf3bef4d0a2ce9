"""Runs a model's ONNX export with ONNX Runtime."""

from __future__ import annotations

import os
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from elanus.functions.encoders.config import GRAPH_POOLING, UnusableModelError
from elanus.functions.encoders.tokenizer import TokenBatch

RUNTIME_ADVICE: Final = (
    "the server cannot import onnxruntime, which has no wheels for Python 3.15 or for Intel Macs; "
    "install Elanus with Python 3.14"
)
_INPUTS: Final = frozenset({"input_ids", "token_type_ids", "attention_mask", "position_ids"})
_LOG_ERRORS_ONLY: Final = 3


def import_runtime() -> Any:
    """Import ONNX Runtime without its telemetry, which its official builds send by default. Raises ImportError."""
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    runtime = import_module("onnxruntime")
    runtime.disable_telemetry_events()
    return runtime


def is_available() -> bool:
    """Return whether ONNX Runtime is installed and loads on this machine."""
    try:
        import_runtime()
    except ImportError:
        return False
    return True


def _is_past(entry: Any) -> bool:
    """Return whether an input is a decoder's cache of earlier tokens, with shape (inputs, heads, tokens, width)."""
    has_sizes = len(entry.shape) == 4 and all(isinstance(size, int) for size in entry.shape[1::2])
    return bool(entry.name.startswith("past_key_values") and entry.type == "tensor(float)" and has_sizes)


def _empty_past_shape(entry: Any) -> tuple[int, int, int]:
    return entry.shape[1], 0, entry.shape[3]


class OnnxNetwork:
    """An inference session that computes on the calling thread, and that threads may share."""

    engine = "onnxruntime"

    def __init__(self, path: Path, *, keeps_memory: bool) -> None:
        """`keeps_memory` saves allocations, but holds on to what the longest text has needed."""
        runtime = import_runtime()
        options = runtime.SessionOptions()
        options.intra_op_num_threads = 1
        options.enable_mem_pattern = False  # It would keep a plan for every shape of a batch.
        options.enable_cpu_mem_arena = keeps_memory
        options.log_severity_level = _LOG_ERRORS_ONLY
        self._session = runtime.InferenceSession(str(path), options, providers=["CPUExecutionProvider"])
        inputs = self._session.get_inputs()
        self._past_shapes = {entry.name: _empty_past_shape(entry) for entry in inputs if _is_past(entry)}
        self._input_types = {
            entry.name: np.int32 if entry.type == "tensor(int32)" else np.int64
            for entry in inputs
            if not _is_past(entry)
        }
        self._outputs = [entry.name for entry in self._session.get_outputs()]
        if unknown := self._input_types.keys() - _INPUTS:
            raise UnusableModelError(f"its ONNX export needs the input {min(unknown)}; export it as a text encoder")

    def embed_tokens(self, batch: TokenBatch) -> npt.NDArray[np.float32]:
        return self._run(batch, ("last_hidden_state", "token_embeddings"), rank=3)

    @property
    def has_pooling(self) -> bool:
        """Whether the graph has the model's own pooling."""
        return GRAPH_POOLING in self._outputs

    def embed_texts(self, batch: TokenBatch) -> npt.NDArray[np.float32]:
        """Return the output of the graph's own pooling, with shape (inputs, dimensions)."""
        return self._run(batch, (GRAPH_POOLING,), rank=2)

    def classify(self, batch: TokenBatch) -> npt.NDArray[np.float32]:
        return self._run(batch, ("logits",), rank=2)

    def _run(self, batch: TokenBatch, usual_names: tuple[str, ...], rank: int) -> npt.NDArray[np.float32]:
        output = next((name for name in usual_names if name in self._outputs), self._outputs[0])
        arrays = {**batch._asdict(), "position_ids": np.indices(batch.input_ids.shape)[1]}
        inputs = {name: np.asarray(arrays[name], dtype) for name, dtype in self._input_types.items()}
        for name, shape in self._past_shapes.items():
            inputs[name] = np.zeros((len(batch.input_ids), *shape), np.float32)
        (values,) = self._session.run([output], inputs)
        if values.ndim != rank:
            raise UnusableModelError(f"its ONNX export has no output {usual_names[0]} with {rank} axes")
        return np.asarray(values, np.float32)
