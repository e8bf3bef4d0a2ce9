"""Runs one case in VectorDBBench's own environment, and writes `metric.json`, with the server's CPU time by phase.

Its command line takes custom data only for the plain case, so this uses its classes. Nothing is downloaded: a custom
dataset is read from its directory, and local texts stand in for MS MARCO.
"""

import json
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

import ir_datasets
import pyarrow.parquet as pq
from vectordb_bench.backend.assembler import Assembler
from vectordb_bench.backend.cases import PerformanceCustomDataset
from vectordb_bench.backend.clients.milvus.config import HNSWConfig, MilvusConfig, MilvusFtsConfig
from vectordb_bench.backend.clients.milvus.milvus import Milvus
from vectordb_bench.backend.data_source import DatasetSource
from vectordb_bench.backend.filter import NewIntFilter
from vectordb_bench.backend.task_runner import CaseRunner
from vectordb_bench.models import DB, CaseConfig, CaseType, ConcurrencySearchConfig, TaskConfig, TaskStage

PHASES = ("_load_train_data", "_optimize", "_serial_search")


class Task(NamedTuple):
    """One case. `int_filter` is the share of the rows that fail it. `is_old` stands for Milvus 2.3.5."""

    port: int
    pid: int
    directory: str
    kind: str
    case: dict[str, Any]
    k: int
    query_count: int
    clients: int
    seconds: int
    loads: bool
    is_old: bool
    int_filter: float


class Text(NamedTuple):
    doc_id: str
    query_id: str
    text: str


class Judgment(NamedTuple):
    query_id: str
    doc_id: str
    relevance: int


class LocalTexts:
    """A dataset of `ir_datasets`. A query is a few words of one text, which is its relevant document."""

    def __init__(self, path: Path, query_count: int) -> None:
        self._path, self._query_count = path, query_count

    def _texts(self) -> list[str]:
        return list(pq.read_table(self._path)["text"].to_pylist())

    def docs_iter(self) -> Iterator[Text]:
        return (Text(str(row), "", text) for row, text in enumerate(self._texts()))

    def queries_iter(self) -> Iterator[Text]:
        texts = self._texts()[: self._query_count]
        return (Text("", str(row), " ".join(text.split()[2::6][:7])) for row, text in enumerate(texts))

    def qrels_iter(self) -> Iterator[Judgment]:
        return (Judgment(str(row), str(row), 1) for row in range(self._query_count))


class OldMilvus(Milvus):
    """The client without what Milvus 2.3.5 lacks: sorted segments, the force merge, and the key's name in hits."""

    def _wait_for_segments_sorted(self) -> None:
        pass

    def _force_merge(self, max_attempts: int = 0) -> None:
        pass

    def search_embedding(self, *arguments: Any, **named: Any) -> list[int]:
        key_name, self._primary_field = self._primary_field, "id"
        try:
            return list(super().search_embedding(*arguments, **named))
        finally:
            self._primary_field = key_name


def measure_phases(pid: int) -> dict[str, float]:
    """Have each phase of a case record the CPU seconds of a process in the returned dictionary."""
    cpu_s: dict[str, float] = {}
    clock = (~pid << 3) | 2

    def measured(name: str, phase: Callable[[CaseRunner], Any]) -> Callable[[CaseRunner], Any]:
        def run_phase(runner: CaseRunner) -> Any:
            before_s = time.clock_gettime(clock)
            result = phase(runner)
            cpu_s[name] = time.clock_gettime(clock) - before_s
            return result

        return run_phase

    for name in PHASES:
        setattr(CaseRunner, name, measured(name, getattr(CaseRunner, name)))
    return cpu_s


def run(task: Task) -> None:
    cpu_s = measure_phases(task.pid)
    ir_datasets.load = lambda _: LocalTexts(Path(task.directory, "texts.parquet"), task.query_count)
    if task.is_old:
        DB.init_cls = property(lambda _: OldMilvus)
    if task.int_filter:
        first = int(task.case["dataset_config"]["size"] * task.int_filter)
        chosen = NewIntFilter(filter_rate=task.int_filter, int_field="id", int_value=first)
        PerformanceCustomDataset.filters = property(lambda _: chosen)
    is_text = task.kind.startswith("FTS")
    concurrency = ConcurrencySearchConfig(num_concurrency=[task.clients], concurrency_duration=task.seconds)
    loading = [TaskStage.DROP_OLD, TaskStage.LOAD] if task.loads else []
    config = TaskConfig(
        db=DB.Milvus,
        db_config=MilvusConfig(uri=f"http://127.0.0.1:{task.port}"),
        db_case_config=MilvusFtsConfig() if is_text else HNSWConfig(M=16, efConstruction=200, ef=task.k),
        case_config=CaseConfig(
            case_id=CaseType[task.kind], custom_case=task.case, k=task.k, concurrency_search_config=concurrency
        ),
        stages=[*loading, TaskStage.SEARCH_SERIAL, TaskStage.SEARCH_CONCURRENT],
    )
    metric = Assembler.assemble("run", config, DatasetSource.S3).run(task.loads)
    Path("metric.json").write_text(json.dumps(asdict(metric) | {"cpu_s": cpu_s}, default=str))


if __name__ == "__main__":
    run(Task(**json.loads(sys.argv[1])))
