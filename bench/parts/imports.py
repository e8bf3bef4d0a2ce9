"""The cost of importing Parquet files of two sizes: `make bench PART=imports`.

Measures a bulk import job, one that replaces all rows, and `elanus import`. Reports rows per second and the peak
anonymous memory of the server and the command. `--index` adds the time until all rows are indexed, compared with a bare
faiss build. From the first size to the last, time and memory may grow at most a tenth faster than the rows.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pymilvus import DataType, MilvusClient
from pymilvus.bulk_writer import bulk_import, get_import_progress

from bench.support.environment import ROOT
from bench.support.results import GOAL_MISSED, print_row, print_table
from bench.support.server_process import Server, own_memory_mib
from bench.systems.bare_faiss import bare_graph
from bench.systems.client import CALL_S_MAX, EF_CONSTRUCTION, M, first_answer
from bench.systems.milvus import Milvus
from bench.systems.servers import SERVERS

START_S_MAX = 180.0
LOOK_S = 0.05
GROUP_ROWS = 10_000
EXCESS_MAX = 1.1
REPLACING_RATIO_MAX = 1.5
NAME = "imported"


class Cost(NamedTuple):
    """The cost of one import. `ready_s` is the time until all rows are indexed, or NaN without `--index`."""

    import_s: float
    ready_s: float
    command_mib: float
    server_mib: float


def write_file(path: Path, rows: int, dimension: int) -> None:
    """Write keys, texts and vectors, one row group at a time."""
    random = np.random.default_rng(7)
    kinds = pa.schema([("id", pa.int64()), ("text", pa.string()), ("vector", pa.list_(pa.float32(), dimension))])
    with pq.ParquetWriter(path, kinds) as writer:
        for start in range(0, rows, GROUP_ROWS):
            keys = np.arange(start, min(rows, start + GROUP_ROWS))
            numbers = pa.array(random.standard_normal(len(keys) * dimension, np.float32))
            vectors = pa.FixedSizeListArray.from_arrays(numbers, dimension)
            texts = pa.array([f"the text of row {key}" for key in keys])
            writer.write_batch(pa.record_batch([pa.array(keys), texts, vectors], schema=kinds))


def by_job(url: str, directory: Path, dimension: int) -> Callable[[], float | None]:
    """Start a bulk import of the file in the server's store."""
    client = MilvusClient(url, timeout=CALL_S_MAX)
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=200)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=dimension)
    client.create_collection(NAME, schema=schema)
    return start_job(url)


def start_job(url: str, **options: str) -> Callable[[], float | None]:
    files = [[f"import/{NAME}.parquet"]]
    job = bulk_import(url=url, collection_name=NAME, files=files, options=options).json()["data"]["jobId"]

    def memory_mib() -> float | None:
        message = get_import_progress(url=url, job_id=job).json()["data"]
        if message["state"] == "Failed":
            raise RuntimeError(message["reason"])
        return None if message["state"] == "Completed" else 0.0

    return memory_mib


def by_replacing_job(url: str, directory: Path, dimension: int) -> Callable[[], float | None]:
    """Start a job that replaces every row of an earlier one."""
    return start_job(url, write_mode="upsert")


def by_command(url: str, directory: Path, dimension: int) -> Callable[[], float | None]:
    """Start `elanus import`, which also creates the collection."""
    arguments = ("import", str(directory / "data/objects/import" / f"{NAME}.parquet"), "--to", url, "--into", NAME)
    output = (directory / "import.log").open("w")
    command = subprocess.Popen((sys.executable, "-m", "elanus", *arguments, "--yes"), stdout=output, stderr=output)

    def memory_mib() -> float | None:
        if command.poll():
            raise RuntimeError((directory / "import.log").read_text())
        return own_memory_mib(command.pid) if command.returncode is None else None

    return memory_mib


WAYS = {"job": by_job, "replacing": by_replacing_job, "command": by_command}
"""Each starts an import and returns a function that gives the importer's memory in MiB, or None once it is done."""


def measure(directory: Path, way: str, rows: int, dimension: int, *, index: bool) -> Cost:
    """Import a file into a fresh server."""
    file = directory / "data/objects/import" / f"{NAME}.parquet"
    launch = SERVERS["elanus"].launch(directory)
    with launch.start() as server:
        first_answer(Milvus(launch.port), START_S_MAX)
        file.parent.mkdir(exist_ok=True)
        write_file(file, rows, dimension)
        url = f"http://127.0.0.1:{launch.port}"
        if way == "replacing":
            first_job = by_job(url, directory, dimension)
            while first_job() is not None:
                time.sleep(LOOK_S)
        began_s, command_mib, server_mib = time.perf_counter(), 0.0, 0.0
        look = WAYS[way](url, directory, dimension)
        while (held_mib := look()) is not None:
            command_mib, server_mib = max(command_mib, held_mib), max(server_mib, server.own_memory_mib())
            time.sleep(LOOK_S)
        import_s = time.perf_counter() - began_s
        ready_s = float("nan")
        if index:
            server_mib = max(server_mib, make_ready(url, rows, server))
            ready_s = time.perf_counter() - began_s
        return Cost(import_s, ready_s, command_mib, server_mib)


def make_ready(url: str, rows: int, server: Server) -> float:
    """Index all rows, and return the server's peak memory meanwhile in MiB."""
    client, server_mib = MilvusClient(url, timeout=CALL_S_MAX), 0.0
    if not client.list_indexes(NAME, "vector"):
        params = client.prepare_index_params()
        build = {"M": M, "efConstruction": EF_CONSTRUCTION}
        params.add_index("vector", index_name="vector", index_type="HNSW", metric_type="COSINE", params=build)
        client.create_index(NAME, params, sync=False)
    client.flush(NAME)
    while True:
        message = client.describe_index(NAME, "vector")
        if int(message["indexed_rows"]) == rows and not int(message["pending_index_rows"]):
            return server_mib
        server_mib = max(server_mib, server.own_memory_mib())
        time.sleep(LOOK_S)


def main() -> int:
    """Measure each size in each way. Return 1 if time or memory grows too fast."""
    parser = argparse.ArgumentParser(prog="python -m bench.parts.imports")
    parser.add_argument("--rows", type=int, nargs="+", default=[100_000, 1_000_000])
    parser.add_argument("--dimension", type=int, default=384)
    parser.add_argument("--ways", nargs="+", choices=list(WAYS), default=list(WAYS))
    parser.add_argument("--index", action="store_true", help="wait for HNSW, and build the bare graph, too")
    options = parser.parse_args()
    print_table(["Import", "Rows", "Rows/s", "Ready after, s", "Command, MiB", "Server, MiB"])
    is_bounded = True
    last_import_s = {}
    for way in options.ways:
        costs = []
        for rows in options.rows:
            with TemporaryDirectory(dir=ROOT / "bench") as directory:
                cost = measure(Path(directory), way, rows, options.dimension, index=options.index)
            costs.append(cost)
            figures = (rows, rows / cost.import_s, cost.ready_s, cost.command_mib, cost.server_mib)
            print_row(way, *("" if np.isnan(one) else f"{one:,.0f}" for one in figures))
        last_import_s[way] = costs[-1].import_s
        limit = EXCESS_MAX * options.rows[-1] / options.rows[0]
        longer, larger = (costs[-1][at] / costs[0][at] for at in (0, 3))
        is_bounded &= max(longer, larger) <= limit
    if {"job", "replacing"} <= last_import_s.keys():
        ratio = last_import_s["replacing"] / last_import_s["job"]
        print(f"a replacing job takes {ratio:.2f} times as long as a plain one; the goal is {REPLACING_RATIO_MAX}")
        is_bounded &= ratio <= REPLACING_RATIO_MAX
    if options.index:
        vectors = np.random.default_rng(7).standard_normal((options.rows[-1], options.dimension), np.float32)
        print(f"the bare graph of {options.rows[-1]:,} rows: {bare_graph(vectors)[1]:.1f} s")
    return 0 if is_bounded else GOAL_MISSED


if __name__ == "__main__":
    raise SystemExit(main())
