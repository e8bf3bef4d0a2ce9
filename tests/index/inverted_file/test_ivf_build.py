"""An IVF build streams its vectors, and stays within its estimate of memory."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

BUILD = """
import resource, sys
import numpy as np
from elanus.index import registry
from elanus.index.inverted_file import ivf
from elanus.index.planner import VectorSearch, nearest
from elanus.index.vectors import Vectors
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType, Metric
from elanus.nodes.task_cost import VECTOR_BUILD_SCRATCH_BYTES

ivf.TRAINED_ROWS = 2048
vectors = np.load(sys.argv[1], mmap_mode="r")
field = FieldSchema(100, "v", DataType.FLOAT_VECTOR, type_params={"dim": str(vectors.shape[1])})
resolved = registry.resolve({"index_type": sys.argv[2], "metric_type": "COSINE", "nlist": "32"}, field)
registry.build(resolved, vectors[:2000], 1)  # The libraries allocate their buffers.
allowed = registry.streamed_build_bytes(resolved, field, len(vectors)) + VECTOR_BUILD_SCRATCH_BYTES
assert allowed < vectors.nbytes
used = 1024 * int(open("/proc/self/status").read().partition("VmData:")[2].split()[0])
resource.setrlimit(resource.RLIMIT_DATA, (used + allowed, used + allowed))
index = registry.load(memoryview(b"".join(registry.build(resolved, vectors, 1))))
rows = np.arange(0, len(vectors), 4999)
request = VectorSearch(np.array(vectors[rows]), 1, Metric.COSINE)
assert (nearest(index, Vectors(vectors), request, 1, index.params_for(10, 100, {})).rows[:, 0] == rows).all()
"""


@pytest.mark.extended
@pytest.mark.sampled(1)
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits anonymous memory alone")
@pytest.mark.parametrize("index_type", ["IVF_RABITQ", "SCANN"])
def test_build_needs_less_memory_than_its_vectors(index_type: str, tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    np.save(tmp_path / "vectors.npy", rng.standard_normal((100_000, 12), "f") @ rng.standard_normal((12, 384), "f"))
    command = [sys.executable, "-c", BUILD, str(tmp_path / "vectors.npy"), index_type]
    environment = os.environ | {"OPENBLAS_NUM_THREADS": "1"}  # Each further thread would allocate a buffer.
    finished = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=600, check=False)
    (tmp_path / "vectors.npy").unlink()
    assert finished.returncode == 0, finished.stderr
