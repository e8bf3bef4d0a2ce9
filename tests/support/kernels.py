"""Compiles the kernels of the graph indexes, and the text kernel, into the user's cache, unless they are there.

Then no server changes from faiss to a kernel within a test, and no DISKANN build waits for a compiler, whose low
priority leaves it almost no CPU time beside the tests.
"""

from __future__ import annotations

import numpy as np

from elanus.index import registry
from elanus.index.native.graph import KERNEL
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.text.native import KERNEL as TEXT_KERNEL


def compile_graph_kernels() -> None:
    KERNEL.request()
    field = FieldSchema(100, "vector", DataType.FLOAT_VECTOR, type_params={"dim": "8"})
    diskann = registry.resolve({"index_type": "DISKANN", "metric_type": "L2"}, field)
    registry.build(diskann, np.random.default_rng(0).random((300, 8), np.float32), 1)
    KERNEL.wait()
    TEXT_KERNEL.wait()


if __name__ == "__main__":
    compile_graph_kernels()
