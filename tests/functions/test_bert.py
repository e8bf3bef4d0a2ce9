"""The parts of the NumPy BERT, checked against the standard library."""

from __future__ import annotations

import json
import math
from pathlib import Path

import numpy as np

from elanus.functions.encoders.bert import gelu, read_safetensors


def test_gelu() -> None:
    x = np.linspace(-6, 6, 101, dtype=np.float32)
    expected = [value * 0.5 * (1 + math.erf(value / math.sqrt(2))) for value in x.tolist()]
    np.testing.assert_allclose(gelu(x), expected, atol=2e-6)


def test_safetensors(tmp_path: Path) -> None:
    values = np.arange(6, dtype=np.float32).reshape(2, 3)
    header = json.dumps({"__metadata__": {}, "a": {"dtype": "F32", "shape": [2, 3], "data_offsets": [0, 24]}}).encode()
    header += b" " * (-len(header) % 8)
    file = tmp_path / "model.safetensors"
    file.write_bytes(len(header).to_bytes(8, "little") + header + values.tobytes())
    read = read_safetensors(file)
    assert list(read) == ["a"]
    np.testing.assert_array_equal(read["a"], values)
