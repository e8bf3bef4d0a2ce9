"""Runs one case in VectorDBBench's own environment, and writes `metric.json`.

Its command line takes a custom dataset for neither the filter nor the streaming case, so this uses its classes.
"""

import json
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

from vectordb_bench.backend.assembler import Assembler
from vectordb_bench.backend.clients.milvus.config import HNSWConfig, MilvusConfig
from vectordb_bench.backend.data_source import DatasetSource
from vectordb_bench.models import DB, CaseConfig, CaseType, ConcurrencySearchConfig, TaskConfig


def run(port: int, kind: str, case: dict[str, Any], k: int) -> None:
    task = TaskConfig(
        db=DB.Milvus,
        db_config=MilvusConfig(uri=f"http://127.0.0.1:{port}"),
        db_case_config=HNSWConfig(M=16, efConstruction=200, ef=48),
        case_config=CaseConfig(
            case_id=CaseType[kind],
            custom_case={"description": "Debian packages", **case},
            k=k,
            concurrency_search_config=ConcurrencySearchConfig(num_concurrency=[4], concurrency_duration=10),
        ),
    )
    metric = Assembler.assemble("run", task, DatasetSource.S3).run()  # A custom dataset is read from its directory.
    Path("metric.json").write_text(json.dumps(asdict(metric)))


if __name__ == "__main__":
    run(**json.loads(sys.argv[1]))
