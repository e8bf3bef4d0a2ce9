"""Build the demo's bundled sample from the full Debian data: `python tools/make_sample.py DATA_DIR`.

Writes src/elanus/app/sample/{packages,queries}.parquet. The sample holds the nearest packages of each bundled query, so
results match those of the full archive, plus uniformly drawn packages.
"""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

ROWS = 7000
NEAREST_PER_QUERY = 20
SEED = 7
COLUMNS = ["package", "section", "priority", "installed_size_kb", "depends", "tags", "description", "embedding"]
TARGET = Path(__file__).resolve().parents[1] / "src" / "elanus" / "app" / "sample"


def vectors(table: pa.Table) -> np.ndarray:
    """Return the embedding column as float32 of shape (rows, dimension)."""
    column = table["embedding"].combine_chunks()
    return column.flatten().to_numpy(zero_copy_only=False).reshape(len(table), -1).astype(np.float32)


def choose(packages: pa.Table, queries: pa.Table) -> np.ndarray:
    """Return the sample's row numbers in ascending order."""
    data, request = vectors(packages), vectors(queries)
    scores = request @ data.T
    nearest = np.unique(np.argpartition(-scores, NEAREST_PER_QUERY, axis=1)[:, :NEAREST_PER_QUERY])
    others = np.setdiff1d(np.arange(len(packages)), nearest)
    filling = np.random.default_rng(SEED).choice(others, ROWS - len(nearest), replace=False)
    return np.sort(np.concatenate([nearest, filling]))


def main(directory: str) -> None:
    """Read the two full files in `directory` and write the two sample files."""
    packages = pq.read_table(f"{directory}/debian_packages.parquet", columns=COLUMNS)
    queries = pq.read_table(f"{directory}/debian_queries.parquet")
    sample = packages.take(pa.array(choose(packages, queries)))
    sample = sample.set_column(4, "depends", pc.cast(sample["depends"], pa.int32()))
    TARGET.mkdir(parents=True, exist_ok=True)
    for name, table in (("packages", sample), ("queries", queries)):
        path = TARGET / f"{name}.parquet"
        pq.write_table(
            table, path, compression="zstd", compression_level=19, use_dictionary=["section", "priority", "tags"]
        )
        sys.stdout.write(f"{path}: {len(table)} rows, {path.stat().st_size} bytes\n")


if __name__ == "__main__":
    main(sys.argv[1])
