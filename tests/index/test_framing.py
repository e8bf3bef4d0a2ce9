"""A plug-in's `load` gets back exactly the bytes that its `build` returned, in whatever form."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from elanus.index import registry
from elanus.index.contract import ResolvedIndex
from elanus.model.types import Metric

VECTORS = np.arange(12, dtype=np.float32).reshape(4, 3)
FORMS: dict[str, Callable[[np.ndarray], Any]] = {
    "bytes": lambda vectors: vectors.tobytes(),
    "array": lambda vectors: vectors,
    "strided array": np.asfortranarray,
    "buffers": lambda vectors: [memoryview(vectors[:1]), b"", bytearray(vectors[1:].tobytes())],
}


@pytest.mark.parametrize("non_null", [None, np.array([True, False, True, True])])
@pytest.mark.parametrize("form", FORMS)
def test_round_trip(monkeypatch: pytest.MonkeyPatch, form: str, non_null: np.ndarray | None) -> None:
    plugin = Mock(answers_alone=False, build=lambda resolved, vectors, threads: FORMS[form](vectors))
    monkeypatch.setattr(registry, "find_extension", lambda name: plugin)
    file = b"".join(registry.build(ResolvedIndex("RAW", Metric.L2, {}, needs_file=True), VECTORS, 1, non_null))
    for in_memory in (False, True):
        registry.load(memoryview(file), in_memory=in_memory)
        assert bytes(plugin.load.call_args.args[0]) == VECTORS[non_null].tobytes()
