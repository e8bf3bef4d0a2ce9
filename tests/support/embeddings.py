"""The real embeddings that ship with the demo."""

from __future__ import annotations

from functools import cache
from importlib.resources import files

import numpy as np
import pyarrow.parquet as pq


@cache
def read_demo_embeddings() -> np.ndarray:
    """Return 7,000 unit vectors of 384 dimensions, read-only."""
    column = pq.read_table(str(files("elanus.app") / "sample" / "packages.parquet"))["embedding"]
    vectors = np.asarray(column.combine_chunks().flatten(), np.float32).reshape(len(column), -1)
    vectors.flags.writeable = False
    return vectors
