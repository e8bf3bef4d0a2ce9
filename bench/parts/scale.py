"""How costs grow with a collection: `make bench PART=scale ARGS="int --rows 2000000 20000000"`.

Each size gets a standalone server. Reports the server's CPU time (the median of several calls) and the longest hold of
its event loop, and checks the results against DuckDB on the same rows. A call's hold is all its CPU time on the loop,
which is an upper bound. A job's is the most that the loop computed during one of the probes that are sent meanwhile.

Scenarios:
  int, uuid, tenants  Requests, with ordered keys, random UUIDs or a partition key. `--segment-rows` fixes the segments.
  narrow              Import, index, deletes in every segment and a restart, on three fields. Pass `--memory 2G`.
  upsert              The bytes that loading by upsert writes, against loading by insert.

With `--directory`, a run resumes after the last step that it finished, and finished sizes are only printed.
"""

from __future__ import annotations

import argparse
import json
import shutil
import statistics
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pymilvus import DataType, MilvusClient
from tests.support.launcher import ELANUS, serve_words

from bench.support.memory_limit import in_cgroup
from bench.support.results import print_row, print_table
from bench.support.server_process import Server, disk_mib, free_ports

NAME = "scale"
DIMENSION = 16
FILE_ROWS = 2_000_000
BATCH_ROWS = 10_000
SAMPLED_KEYS = 400
CALLS = 15
QUIET_S = 1.5
PROBE_PAUSE_S = 0.01
MATCHES = 100
"""The rows of each tenant, whatever the size."""
CENTRES = np.random.default_rng(0).random((4096, DIMENSION), np.float32)


def make_vectors(random: np.random.Generator, count: int) -> np.ndarray:
    """Return vectors around the cluster centres."""
    noise = 0.15 * random.random((count, DIMENSION), np.float32)
    return np.asarray(CENTRES[random.integers(0, len(CENTRES), count)] + noise)


def make_table(scenario: str, first: int, count: int, total: int) -> pa.Table:
    """Return the same rows whenever the arguments are the same."""
    random, numbers = np.random.default_rng(first), np.arange(first, first + count)
    keys: Any = numbers
    if scenario == "uuid":
        text = np.frombuffer(b"0123456789abcdef", np.uint8)[random.integers(0, 16, (count, 36), np.uint8)]
        text[:, [8, 13, 18, 23]] = ord("-")
        keys = pa.array(text.view("S36").ravel()).cast(pa.string())
    vectors = pa.FixedSizeListArray.from_arrays(make_vectors(random, count).ravel(), DIMENSION)
    columns = {"id": keys, "tenant": numbers * 7919 % max(1, total // MATCHES), "vector": vectors}
    if scenario not in ("narrow", "upsert"):
        title = pc.binary_join_element_wise("item-", pa.array(numbers).cast(pa.string()), "")
        columns |= {"time": numbers, "title": title}
    return pa.table(columns)


class Run:
    """One scenario at one size: its server, and its progress and figures, which are saved in `state.json`."""

    def __init__(self, options: argparse.Namespace, rows: int, directory: Path) -> None:
        self.options, self.scenario, self.rows, self.directory = options, options.scenario, rows, directory
        directory.mkdir(parents=True, exist_ok=True)
        self._file = directory / "state.json"
        self.state: dict[str, Any] = json.loads(self._file.read_text()) if self._file.exists() else {"figures": {}}
        self.random = np.random.default_rng(1)
        self.database = duckdb.connect()

    def save(self, **state: Any) -> None:
        """Add to the saved state."""
        self.state |= state
        self._file.with_suffix(".new").write_text(json.dumps(self.state))
        self._file.with_suffix(".new").replace(self._file)

    def note(self, name: str, value: float, hold_s: float = 0.0) -> None:
        """Record a figure, and the longest hold of the event loop while it was measured."""
        self.save(figures=self.state["figures"] | {name: (value, 1000 * hold_s)})
        print(f"{self.rows:>12,}  {name:<50} {value:>10.2f}  hold {1000 * hold_s:.1f} ms", flush=True)

    def start(self, cgroup: Path | None = None) -> None:
        """Start the server and connect."""
        (port,) = free_ports(1)
        settings = [f"memory.limit={self.options.memory}", "monitoring.recall_sample_ratio=0", *self.options.set]
        settings += ["compaction.enabled=false"] if self.options.segment_rows else []
        command = [*ELANUS, *serve_words("data", "--port", str(port), "--metrics-port", "0")]
        command += [f"--set={one}" for one in settings]
        command = command if cgroup is None else in_cgroup(cgroup, command)
        self.server = Server(command, self.directory / "log", {}, self.directory)
        self._uri = f"http://127.0.0.1:{port}"
        while True:
            with suppress(OSError):
                self.rest("collections/list")
                break
            self.server.check_alive()
            time.sleep(0.05)
        self.client = MilvusClient(self._uri)

    def stop(self) -> None:
        """Disconnect and stop the server."""
        self.client.close()
        self.server.stop()

    def rest(self, route: str, **body: Any) -> Any:
        """Call a REST route. Raises RuntimeError if it reports an error."""
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(f"{self._uri}/v2/vectordb/{route}", json.dumps(body).encode(), headers)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
            reply = json.load(response)
        if reply["code"]:
            raise RuntimeError(reply["message"])
        return reply["data"]

    def usage(self) -> np.ndarray:
        """Return the server's CPU seconds, those of its event loop, and the bytes that it has written."""
        pid = self.server.pid
        loop_ns = int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0])
        written_bytes = int(Path(f"/proc/{pid}/io").read_text().split("wchar:")[1].split()[0])
        return np.array([time.clock_gettime(~pid << 3 | 2), loop_ns / 1e9, written_bytes])  # clock_getcpuclockid(3)

    def settle(self) -> None:
        """Wait until the threads other than the event loop have been idle for a while."""
        while True:
            before = self.usage()
            time.sleep(QUIET_S)
            cpu_s, loop_s, _ = self.usage() - before
            if cpu_s - loop_s < 0.01 * QUIET_S:
                return

    @contextmanager
    def job(self, name: str) -> Iterator[None]:
        """Record the cost of the block and of the background work that follows it, including the probes'."""
        done, holds = threading.Event(), [0.0]

        def probe() -> None:
            while not done.wait(PROBE_PAUSE_S):
                before_s = self.usage()[1]
                self.rest("collections/list")
                holds.append(self.usage()[1] - before_s)

        start, thread = self.usage(), threading.Thread(target=probe)
        thread.start()
        try:
            yield
            self.settle()
        finally:
            done.set()
            thread.join()
        cpu_s, _, written_bytes = self.usage() - start
        self.note(f"{name}, MB written", written_bytes / 1e6)
        self.note(f"{name}, s", cpu_s, max(holds))

    def has_finished(self, job: str) -> bool:
        """Return whether an earlier run has recorded the job."""
        return f"{job}, s" in self.state["figures"]

    def measure(self, name: str, call: Callable[[Any], Any], check: Callable[[Any, Any], bool], arguments: Any) -> None:
        """Record the median cost of `call` over its arguments. Raises SystemExit if `check` rejects a result."""
        costs = []
        for argument in arguments:
            start = self.usage()
            result = call(argument)
            costs.append(self.usage() - start)
            if not check(argument, result):
                raise SystemExit(f"{name}: DuckDB disagrees for {argument!r}")
        self.note(f"{name}, ms", 1000 * statistics.median(one[0] for one in costs), max(one[1] for one in costs))

    def select(self, columns: str, clause: str, *values: Any) -> list[tuple[Any, ...]]:
        """Query the rows that have not been deleted in DuckDB."""
        return self.database.execute(f"select {columns} from live {clause}", values).fetchall()

    def delete(self, keys: list[Any]) -> None:
        """Delete keys on both sides. They are saved first, so that a resumed run deletes them again."""
        self.save(deleted=sorted({*self.state.get("deleted", ()), *keys}))
        self.database.execute("insert into deleted select unnest(?)", [keys])
        self.client.delete(NAME, ids=keys)

    def create(self, name: str = NAME) -> None:
        """Create an empty collection in place of any of that name."""
        self.client.drop_collection(name)
        schema = MilvusClient.create_schema()
        is_text = self.scenario == "uuid"
        key_options = {"max_length": 36} if is_text else {}
        schema.add_field("id", DataType.VARCHAR if is_text else DataType.INT64, is_primary=True, **key_options)
        schema.add_field("tenant", DataType.INT64, is_partition_key=self.scenario == "tenants")
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=DIMENSION)
        if self.scenario not in ("narrow", "upsert"):
            schema.add_field("time", DataType.INT64)
            schema.add_field("title", DataType.VARCHAR, max_length=64)
        self.client.create_collection(name, schema=schema, consistency_level="Strong")

    def prepare(self) -> list[Any]:
        """Import, index and load the rows, unless that is done. Return a sample of the keys that are left."""
        if not self.has_finished("import"):
            self._import()
        if not self.has_finished("index and load"):
            indexes = self.client.prepare_index_params()
            indexes.add_index("vector", index_type="IVF_SQ8", metric_type="L2", params={"nlist": 256})
            if self.scenario != "narrow":
                indexes.add_index("tenant", index_type="INVERTED")
            with self.job("index and load"):
                self.client.create_index(NAME, indexes)
                self.client.load_collection(NAME)
        self.note("segments", len(self.client.list_persistent_segments(NAME)))
        self.note("store, MiB", disk_mib(self.directory / "data"))
        self.database.read_parquet(str(self.directory / "rows-*.parquet")).create_view("imported")
        self.database.execute("create table deleted as select id from imported limit 0")
        self.database.execute("create view live as select * from imported anti join deleted using (id)")
        if self.state.get("deleted"):
            self.delete(self.state["deleted"])
        return [key for (key,) in self.select("id", f"order by hash(id) limit {SAMPLED_KEYS}")]

    def _import(self) -> None:
        self.create()
        files, step = self.directory / "data/objects/import", self.options.segment_rows or FILE_ROWS
        files.mkdir(parents=True, exist_ok=True)
        for first in range(0, self.rows, step):
            table = make_table(self.scenario, first, min(step, self.rows - first), self.rows)
            pq.write_table(table, files / f"{first}.parquet", row_group_size=250_000, use_dictionary=False)
            pq.write_table(table.drop_columns("vector"), self.directory / f"rows-{first}.parquet")
        with self.job("import"):
            names = [[f"import/{first}.parquet"] for first in range(0, self.rows, step)]
            job = self.rest("jobs/import/create", collectionName=NAME, files=names)
            while (progress := self.rest("jobs/import/describe", **job))["state"] != "Completed":
                if progress["state"] == "Failed":
                    raise SystemExit(progress["reason"])
                time.sleep(0.5)
        shutil.rmtree(files)

    def search(self, filter_: str = "") -> list[Any]:
        """Return the keys of the ten rows nearest to a random vector."""
        query, params = make_vectors(self.random, 1).tolist(), {"params": {"nprobe": 4}}
        return [hit["id"] for hit in self.client.search(NAME, query, filter_, limit=10, search_params=params)[0]]

    def are_live(self, _: Any, keys: list[Any]) -> bool:
        """Return whether these are ten rows that exist."""
        return self.select("count(*)", "where id in (select unnest(?))", keys) == [(10,)]

    def restart(self) -> None:
        """Restart the server, and record the time until it answers a search."""
        self.stop()
        self.start()
        keys = self.search()
        self.note("restart to the first answer, wall s", time.perf_counter() - self.server.started_at_s)
        self.note("restart to the first answer, s", self.usage()[0])
        if not self.are_live(None, keys):
            raise SystemExit("the first search returned deleted or unknown rows")
        self.settle()


def measure_requests(run: Run) -> None:
    """Measure the requests whose cost must not grow with the collection."""
    keys = run.prepare()
    run.restart()
    client, fields = run.client, ["id", "tenant", "title"]

    def tuples(rows: Any) -> list[tuple[Any, ...]]:
        return [tuple(row[name] for name in fields) for row in rows]

    def measure(name: str, call: Callable[[Any], Any], clause: str, arguments: Any) -> None:
        run.measure(name, call, lambda one, rows: tuples(rows) == run.select(", ".join(fields), clause, one), arguments)

    def query(filter_: str, **more: Any) -> Any:
        return client.query(NAME, filter_, output_fields=fields, **more)

    def newest(count: int) -> Any:
        order = {"orderByFields": ["time:desc"], "limit": count}
        return run.rest("entities/query", collectionName=NAME, filter="", outputFields=fields, **order)

    def deleting() -> Iterator[Any]:
        for key in keys[-CALLS:]:
            run.delete([key])
            yield key

    for name, some in (("first get", keys[:1]), ("get", keys[1 : 3 * CALLS])):
        measure(name, lambda key: client.get(NAME, [key]), "where id = ?", some)
    tenants = run.random.integers(0, run.rows // MATCHES, CALLS).tolist()
    measure("indexed filter", lambda one: query(f"tenant == {one}"), "where tenant = ? order by id", tenants)
    halves = [one // 2 for one in tenants]
    clause = "where tenant >= ? order by id limit 10"
    measure("query with a limit", lambda one: query(f"tenant >= {one}", limit=10), clause, halves)
    measure("newest ten rows", newest, "order by time desc limit ?", [10] * 5)
    middle = sorted(keys)[len(keys) // 2]
    pages = client.query_iterator(NAME, 1000, filter=f"id >= {json.dumps(middle)}", output_fields=fields)
    clause = f"where id >= {middle!r} order by id limit 1000 offset ?"
    measure("iterator page", lambda _: pages.next(), clause, range(0, 5000, 1000))
    pages.close()
    run.measure("search", lambda _: run.search(), run.are_live, range(CALLS))
    run.measure("search after a delete", lambda _: run.search(), run.are_live, deleting())


def measure_narrow(run: Run) -> None:
    """Measure a restart and searches with deletes in every segment."""
    run.delete(run.prepare())
    run.client.flush(NAME)
    run.settle()
    run.restart()
    run.measure("search", lambda _: run.search(), run.are_live, range(CALLS))
    run.measure(
        "count",
        lambda _: run.client.query(NAME, "", output_fields=["count(*)"]),
        lambda _, found: [(found[0]["count(*)"],)] == run.select("count(*)", ""),
        range(3),
    )
    run.note("anonymous memory, MiB", run.server.own_memory_mib())


def measure_upsert(run: Run) -> None:
    """Load the same rows by insert and by upsert."""
    for name, write in (("insert", run.client.insert), ("upsert", run.client.upsert)):
        if not run.has_finished(name):
            run.create(name)
            with run.job(name):
                for first in range(0, run.rows, BATCH_ROWS):
                    write(name, make_table("upsert", first, min(BATCH_ROWS, run.rows - first), run.rows).to_pylist())
                run.client.flush(name)
            if run.client.get_collection_stats(name)["row_count"] != run.rows:
                raise SystemExit(f"{name}: the collection does not have {run.rows} rows")
    inserted, upserted = (run.state["figures"][f"{name}, MB written"][0] for name in ("insert", "upsert"))
    run.note("bytes by upsert for each by insert", upserted / inserted)


SCENARIOS = dict.fromkeys(("int", "uuid", "tenants"), measure_requests)
SCENARIOS |= {"narrow": measure_narrow, "upsert": measure_upsert}


def report(figures: dict[int, dict[str, tuple[float, float]]]) -> None:
    """Print the figures by size, their growth from the first size to the last, and the longest hold."""
    ratio_column = ["Ratio"] if len(figures) > 1 else []
    print_table(["", *(f"{rows:,} rows" for rows in figures), *ratio_column, "Longest hold, ms"])
    for name in next(iter(figures.values())):
        values, holds = zip(*(one[name] for one in figures.values()), strict=True)
        cells = [f"{value:,.2f}".removesuffix(".00") for value in values]
        if ratio_column:
            cells.append(f"{values[-1] / values[0]:.1f}" if values[0] else "")
        print_row(name, *cells, f"{max(holds):.0f}" if max(holds) else "")


def main() -> None:
    """Run one scenario at each size."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenario", choices=SCENARIOS, nargs="?", default="int")
    parser.add_argument("--rows", type=int, nargs="+", default=[200_000, 2_000_000])
    parser.add_argument("--segment-rows", type=int, default=0, help="import segments of this size and never merge them")
    parser.add_argument("--memory", default="8G", help="the server's memory budget")
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="a server setting")
    parser.add_argument("--directory", type=Path, help="keep the stores and figures here, and resume from them")
    options = parser.parse_args()
    figures = {}
    for rows in options.rows:
        with TemporaryDirectory() as temporary:
            name = f"{options.scenario}-{rows}-{options.segment_rows}"
            run = Run(options, rows, (options.directory or Path(temporary)).resolve() / name)
            if not run.state.get("is_finished"):
                run.start()
                try:
                    SCENARIOS[options.scenario](run)
                finally:
                    run.stop()
                run.save(is_finished=True)
            figures[rows] = run.state["figures"]
    report(figures)


if __name__ == "__main__":
    main()
