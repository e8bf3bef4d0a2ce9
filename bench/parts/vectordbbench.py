"""VectorDBBench 2.0 on Elanus and Milvus, with local data: `make bench PART=vectordbbench`. Linux only.

It runs the performance, filter, streaming and full-text cases on the vectors of document chunks, and takes the server's
CPU time in each phase. Elanus gets the unmodified client. Milvus 2.3.5 gets neither the force merge nor the cases that
need a BITMAP or a BM25 index.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pymilvus import MilvusClient

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.documents.corpus import Corpus
from bench.parts.stores import prepare_stores
from bench.support.environment import ROOT, virtual_environment
from bench.support.results import GOAL_MISSED, print_table

VERSION: Final = "2.0.0"
K: Final = 100
QUERIES: Final = 300
TEXT_ROWS: Final = 100_000
"""The size of VectorDBBench's smallest full-text case, which is fixed."""
CASE_S_MAX: Final = 3600
SYSTEMS: Final = {"Elanus": "pymilvus-tcp", "Milvus": "milvus"}
COLLECTION: Final = "VDBBench"
BUILDS_GOAL: Final = 1.7
_PERFORMANCE: Final = "PerformanceCustomDataset"
_STREAMING: Final = "StreamingCustomDataset"
_TEXT: Final = "FTSBm25Performance"


class Case(NamedTuple):
    """A case of VectorDBBench. One with an `int_filter`, the share of the rows that fail it, reuses the plain rows."""

    title: str
    kind: str
    settings: dict[str, Any]
    int_filter: float = 0.0
    needs_new_milvus: bool = False


PLAIN: Final = Case("search", _PERFORMANCE, {})
CASES: Final = (
    PLAIN,
    Case("int filter, 99 % pass", _PERFORMANCE, {}, int_filter=0.01),
    Case("int filter, 1 % pass", _PERFORMANCE, {}, int_filter=0.99),
    Case("label filter, 10 % pass", _PERFORMANCE, {"use_filter": True, "label_percentage": 0.1}, needs_new_milvus=True),
    Case("streaming, 500 rows/s", _STREAMING, {"insert_rate": 500, "search_stages": [0.5]}),
    Case("BM25", _TEXT, {}, needs_new_milvus=True),
)


def write_dataset(corpus: Corpus, directory: Path) -> dict[str, Any]:
    """Write the files of a custom dataset and the texts, and return the dataset's description."""

    def write(name: str, column: str, values: Any) -> None:
        if isinstance(values, np.ndarray) and values.ndim == 2:
            values = pa.ListArray.from_arrays(np.arange(len(values) + 1) * values.shape[1], values.ravel())
        table, path = pa.table({"id": np.arange(len(values)), column: values}), directory / f"{name}.parquet"
        pq.write_table(table, path, compression="none", use_dictionary=False, row_group_size=5000)

    rng, count = np.random.default_rng(5), corpus.row_count
    keys, vectors = np.arange(count), corpus.vectors[rng.permutation(count)]
    queries = np.array([corpus.draw_vector(rng) for _ in range(QUERIES)], np.float32)
    write("train", "emb", vectors)
    write("test", "emb", queries)
    write("scalar_labels", "labels", np.where(keys % 10, "other", "label_10p"))
    write("texts", "text", corpus.draw_texts(rng, TEXT_ROWS, 5))
    scores = queries @ vectors.T
    passing = {
        "": keys,
        "_labels_label_10p": keys[::10],
        "_int_1p": keys[count // 100 :],
        "_int_99p": keys[count * 99 // 100 :],
    }
    for name, rows in passing.items():
        write(f"neighbors{name}", "neighbors_id", rows[np.argsort(-scores[:, rows], axis=1)[:, :K]])
    return {"name": "debian", "dir": str(directory), "size": count, "dim": vectors.shape[1], "metric_type": "COSINE"}


class Runner:
    """Runs cases against one server, in a working directory of its own."""

    def __init__(self, python: Path, system: str, stack: ExitStack, options: argparse.Namespace) -> None:
        self._python, self._options, self.is_old = python, options, system != "Elanus"
        self._work, (server,) = prepare_stores([SYSTEMS[system]], stack)
        self._port, self._pid = server.port, server.server_pid

    def run(self, case: Case, dataset: dict[str, Any]) -> dict[str, Any] | None:
        """Return VectorDBBench's metrics and the CPU seconds of its phases, or None if it fails."""
        options, settings = self._options, {"description": "Debian packages", "dataset_config": dataset} | case.settings
        if case.kind == _STREAMING:
            settings |= {"concurrencies": [options.clients], "read_dur_after_write": options.seconds}
        else:
            settings |= {"name": "debian", "load_timeout": CASE_S_MAX, "optimize_timeout": CASE_S_MAX}
        task = {
            "port": self._port,
            "pid": self._pid,
            "directory": dataset["dir"],
            "kind": case.kind,
            "case": {} if case.kind == _TEXT else settings,
            "k": K,
            "query_count": QUERIES,
            "clients": options.clients,
            "seconds": options.seconds,
            "loads": not case.int_filter,
            "is_old": self.is_old,
            "int_filter": case.int_filter,
        }
        command = [str(self._python), "-P", str(ROOT / "bench/systems/vectordbbench_task.py"), json.dumps(task)]
        variables = os.environ | dict.fromkeys(("DATASET_LOCAL_DIR", "IR_DATASETS_HOME"), str(self._work / "datasets"))
        ended = subprocess.run(
            command, cwd=self._work, env=variables, stdout=sys.stderr, timeout=CASE_S_MAX, check=False
        )
        return None if ended.returncode else dict(json.loads((self._work / "metric.json").read_text()))

    def measure_build_s(self) -> float:
        """Build the vector index of the loaded case again, and return the CPU seconds that this takes."""
        clock = (~self._pid << 3) | 2
        with closing(MilvusClient(f"http://127.0.0.1:{self._port}")) as client:
            (name,) = client.list_indexes(COLLECTION, field_name="vector")
            client.release_collection(COLLECTION)
            client.drop_index(COLLECTION, name)
            index = client.prepare_index_params()
            index.add_index("vector", "HNSW", name, metric_type="COSINE", params={"M": 16, "efConstruction": 200})
            before_s = time.clock_gettime(clock)
            client.create_index(COLLECTION, index)  # It waits for the build.
            build_s = time.clock_gettime(clock) - before_s
            client.load_collection(COLLECTION)
        return build_s


def loading_cpu_s(metric: dict[str, Any]) -> float:
    """Return the server's CPU seconds for a case's load and optimize; 0 if it has no such phases."""
    return float(metric["cpu_s"].get("_load_train_data", 0) + metric["cpu_s"].get("_optimize", 0))


def format_cells(case: Case, metric: dict[str, Any] | None) -> list[str]:
    """Return a case's cells. Those of the streaming case are of the searches halfway through its inserts."""
    if metric is None:
        return ["fails", "", "", "", ""]
    if case.kind == _STREAMING:
        rate, p99_s, recall = (
            metric[f"st_{name}_list"][0] for name in ("max_qps_list", "serial_latency_p99", "recall")
        )
    else:
        rate, p99_s, recall = metric["qps"], metric["serial_latency_p99"], metric["recall"]
    loading = [f"{metric['load_duration']:.0f}", f"{loading_cpu_s(metric):.0f}"] if loading_cpu_s(metric) else ["", ""]
    return [*loading, f"{rate:,.0f}", f"{1000 * p99_s:.1f}", f"{recall:.3f}"]


def measure_system(
    system: str, cases: Sequence[Case], dataset: dict[str, Any], options: argparse.Namespace
) -> tuple[dict[str, list[str]], float]:
    """Return the cells by case, and for Elanus the plain case's loading over one build. Each load gets a new server."""
    python = virtual_environment("vectordbbench", f"vectordb-bench=={VERSION}") / "bin/python"
    cells, builds = {}, 0.0
    for loading in (case for case in cases if not case.int_filter):
        if loading.needs_new_milvus and system != "Elanus":
            continue
        with ExitStack() as stack:
            runner = Runner(python, system, stack, options)
            reusing = [case for case in cases if case.int_filter] if loading is PLAIN else []
            metrics = {case.title: runner.run(case, dataset) for case in (loading, *reusing)}
            if system == "Elanus" and None in metrics.values():
                raise SystemExit(f"bench: VectorDBBench failed on Elanus: {loading.title}")
            if system == "Elanus" and (plain := metrics.get(PLAIN.title)) is not None:
                builds = loading_cpu_s(plain) / runner.measure_build_s()
        cells |= {case.title: format_cells(case, metrics[case.title]) for case in (loading, *reusing)}
    return cells, builds


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=100_000, help="a multiple of 10,000")
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    parser.add_argument("--only", default="", help="run just the cases whose names match this expression")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    parser.add_argument("--clients", type=int, default=2, help="of the concurrent searches")
    parser.add_argument("--seconds", type=int, default=10, help="of the concurrent searches")
    options = parser.parse_args()
    if options.rows <= 0 or options.rows % (100 * K):
        parser.error("--rows must be a positive multiple of 10,000, so that 1 % of them fill a result")
    cases = [case for case in CASES if re.search(options.only, case.title)]
    if PLAIN not in cases and any(case.int_filter for case in cases):
        cases.insert(0, PLAIN)
    with TemporaryDirectory(prefix="elanus-vectordbbench-") as directory:
        dataset = write_dataset(Corpus(options.data, options.rows), Path(directory))
        results = {system: measure_system(system, cases, dataset, options) for system in options.systems}
    print_table(
        [
            f"{options.rows:,} x {dataset['dim']}",
            "System",
            "Load and optimize, s",
            "… CPU s",
            "Queries/s",
            "p99, ms",
            f"Recall@{K}",
        ],
        [
            (case.title, system, *cells[case.title])
            for case in cases
            for system, (cells, _) in results.items()
            if case.title in cells
        ],
    )
    builds = results.get("Elanus", ({}, 0.0))[1]
    if builds:
        row = ("Load and optimize: CPU time over one build", f"{builds:.2f}", BUILDS_GOAL)
        print_table(["Elanus", "Measured", "Goal"], [row])
    return GOAL_MISSED if builds > BUILDS_GOAL else 0


if __name__ == "__main__":
    sys.exit(main())
