"""VectorDBBench, unmodified, on Elanus and Milvus: `make bench PART=vectordbbench`.

It runs its performance, label filter and streaming cases on the Debian embeddings, each against a new server. Version 2
waits for sorted segments, which Milvus 2.3.5 never reports, so this uses version 1.
"""

from __future__ import annotations

import argparse
import json
import subprocess
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import faiss
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.parts.stores import prepare_stores
from bench.support.environment import PYMILVUS_VERSION, ROOT, virtual_environment
from bench.support.results import print_table
from bench.support.workload import Dataset, K, load

VERSION: Final = "1.0.18"
QUERIES: Final = 1000
CASE_S_MAX: Final = 900
SYSTEMS: Final = {"Elanus": "pymilvus-tcp", "Milvus": "milvus"}
_PERFORMANCE: Final = {"name": "debian", "load_timeout": CASE_S_MAX, "optimize_timeout": CASE_S_MAX}
CASES: Final[dict[str, tuple[str, dict[str, Any]]]] = {
    "Search": ("PerformanceCustomDataset", _PERFORMANCE),
    "10 % pass a filter": ("PerformanceCustomDataset", _PERFORMANCE | {"use_filter": True, "label_percentage": 0.1}),
    "Streaming, 1,000 rows/s": (
        "StreamingCustomDataset",
        {"insert_rate": 1000, "search_stages": [0.5], "concurrencies": [2], "optimize_after_write": False},
    ),
}


def write_dataset(data: Dataset, directory: Path) -> dict[str, Any]:
    """Write the files of a custom dataset, and return its description."""

    def write(name: str, column: str, values: np.ndarray) -> None:
        pq.write_table(pa.table({"id": np.arange(len(values)), column: list(values)}), directory / f"{name}.parquet")

    row_count, dimension = data.vectors.shape
    keys = np.arange(row_count)
    write("train", "emb", data.vectors)
    write("test", "emb", data.queries)
    write("scalar_labels", "labels", np.where(keys % 10, "other", "label_10p"))
    for name, some in (("neighbors", keys), ("neighbors_labels_label_10p", keys[::10])):
        write(name, "neighbors_id", some[faiss.knn(data.queries, data.vectors[some], K, faiss.METRIC_INNER_PRODUCT)[1]])
    return {"name": "debian", "dir": str(directory), "size": row_count, "dim": dimension, "metric_type": "COSINE"}


def run_case(python: Path, store: str, kind: str, case: dict[str, Any]) -> list[str] | None:
    """Return the cells of one case on a new server, or None if VectorDBBench fails."""
    with ExitStack() as stack:
        work, (server,) = prepare_stores([store], stack)
        task = json.dumps({"port": server.port, "kind": kind, "case": case, "k": K})
        command = [str(python), "-P", str(ROOT / "bench/systems/vectordbbench_task.py"), task]
        if subprocess.run(command, cwd=work, timeout=CASE_S_MAX, check=False).returncode:
            return None
        metric = json.loads((work / "metric.json").read_text())
    if metric["st_recall_list"]:
        rate, p99_s, recall = (
            metric[f"st_{name}_list"][0] for name in ("max_qps_list", "serial_latency_p99", "recall")
        )
        return ["", f"{rate:,.0f}", f"{1000 * p99_s:.1f}", f"{recall:.3f}"]
    load_s, rate, p99_s, recall = (metric[name] for name in ("load_duration", "qps", "serial_latency_p99", "recall"))
    return [f"{load_s:.0f}", f"{rate:,.0f}", f"{1000 * p99_s:.1f}", f"{recall:.3f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    options = parser.parse_args()
    environment = virtual_environment("vectordbbench", f"vectordb-bench=={VERSION}", f"pymilvus=={PYMILVUS_VERSION}")
    rows = []
    with TemporaryDirectory() as directory:
        dataset = write_dataset(load(options.data, None, QUERIES), Path(directory))
        for title, (kind, case) in CASES.items():
            for system, store in SYSTEMS.items():
                cells = run_case(environment / "bin/python", store, kind, case | {"dataset_config": dataset})
                if cells is None and system == "Elanus":
                    raise SystemExit(f"bench: VectorDBBench failed on Elanus: {title}")
                rows.append([title, system, *(cells or ["fails", "", "", ""])])
    print_table(["Case", "System", "Load, s", "Queries/s", "p99, ms", "Recall@10"], rows)


if __name__ == "__main__":
    main()
