"""A plug-in's index is opened by block if its type offers that, and whole otherwise."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from elanus.base.cache_miss import FileBlocks
from elanus.index import registry
from elanus.index.contract import ResolvedIndex
from elanus.index.declaration import Declaration
from elanus.model.segment import FileRef, IndexFile
from elanus.model.types import Metric
from tests.index.absent_bytes import AbsentBytes

VECTORS = np.arange(4000, dtype=np.float32).reshape(1000, 4)


class Whole(Declaration):
    name = "WHOLE"

    def build(self, resolved: ResolvedIndex, vectors: Any, threads: int) -> bytes:
        return bytes(vectors.tobytes())


class ByRow(Whole):
    name = "BY_ROW"

    def open_blocks(self, data: memoryview, blocks: FileBlocks) -> Any:
        def read_row(row: int) -> list[float]:
            blocks.verify(16 * row, 16 * row + 16)
            return list(np.frombuffer(data, np.float32).reshape(-1, 4)[row].tolist())

        shape = {"row_count": len(VECTORS), "dimension": 4}
        return SimpleNamespace(index_type=self.name, metric=Metric.L2, scores_exactly=True, read_row=read_row, **shape)


def test_a_plugin_opens_its_own_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "find_extension", {"WHOLE": Whole(), "BY_ROW": ByRow()}.get)
    whole, by_row = (IndexFile(1, 100, name, "L2", FileRef("", 0, 0)) for name in ("WHOLE", "BY_ROW"))
    assert registry.has_blocks(by_row) and not registry.has_blocks(whole)
    file = AbsentBytes(registry.build(ResolvedIndex("BY_ROW", Metric.L2, {}, needs_file=True), VECTORS, 1))
    index: Any = registry.open_blocks(by_row, file.data, file)
    assert (index.read_row(500), file.fetched_bytes) == (VECTORS[500].tolist(), 16)
