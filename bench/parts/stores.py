"""Compare `elanus.connect` with embedded stores, and over TCP with PostgreSQL and pgvector: one call at a time.

Every store runs in its own process. Builds run one after the other; all other cases run in rounds, in which the stores
take turns in a rotating order. A ratio is the median of the rounds' ratios. Searches use the smallest `ef` that reaches
a recall@10 of 0.95, chosen again for each filter. Writes go to a second, empty collection without an index.
Only servers are written by several processes at once.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import psutil  # type: ignore[import-untyped]

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.support.environment import CACHE, ROOT, compile_kernel, virtual_environment
from bench.support.results import print_table
from bench.support.server_process import wrap_command
from bench.support.workload import SEED, Dataset, K, load
from bench.systems.servers import ELANUS, MILVUS, POSTGRES
from bench.systems.stores import STORES, Elanus

RECALL_MIN = 0.95
RECALL_QUERIES = 1000
EFS = (10, 12, 14, 16, 20, 24, 28, 32, 36, 40, 48, 56, 64, 72, 80, 96, 128, 192, 256, 384, 512)
START_S_MAX = 60.0
OPEN_ROUNDS_MAX = 5
WRITERS = 8
WRITING_S = 0.5
LARGE_STORES = "elanus,zvec,faiss"
LATENT_DIMENSIONS = 48
CLUSTERS = 2000
CASES = {
    "plain": ("search", "µs"),
    "third": ("search, a third passes", "µs"),
    "percent": ("search, 1 % passes", "µs"),
    "changing": ("search, 1 % passes, a changing literal", "µs"),
    "fields": ("search, three fields", "µs"),
    "unflushed": ("search, unflushed rows and deletes", "µs"),
    "tenant": ("search, another tenant each time", "µs"),
    "deleted": ("search, each after a delete", "µs"),
    "ingesting": ("search during ingestion", "µs"),
    "get": ("get by key", "µs"),
    "insert": ("insert one row", "µs"),
    "durable": ("insert one row, durably", "µs"),
    "writers": ("a row of eight single-row writers", "µs"),
    "batch": ("insert 1,000 rows", "ms"),
    "build": ("first insert to indexed", "s"),
    "open": ("import, open, first search", "s"),
}
SCALES = {"µs": 1e6, "ms": 1e3, "s": 1.0}
SERVERS = {"elanus-tcp": ELANUS, "pymilvus-tcp": ELANUS, "milvus": MILVUS, "pgvector": POSTGRES}
PEERS = ("zvec", "qdrant-edge", "chroma", "lancedb", "milvus-lite")
RATIOS = (
    (
        "elanus",
        ("zvec", "qdrant-edge"),
        ("plain", "third", "percent", "changing", "fields", "unflushed", "get", "durable"),
    ),
    ("elanus-tcp", ("pgvector",), ("plain", "fields", "get", "durable", "writers", "batch")),
    ("elanus-tcp", ("pymilvus-tcp",), ("plain", "fields", "get", "durable", "batch")),
    ("elanus", PEERS, ("build",)),
    ("elanus", ("chroma",), ("open",)),
    ("elanus", ("faiss",), ("plain", "build")),
)
"""A store, those of which the fastest is its reference, and the cases."""


class WorkerError(RuntimeError):
    """A store's process has failed, and has written why to standard error."""


@dataclass
class Contender:
    """A store under test, and its results."""

    name: str
    python: str
    work: Path
    port: int = 0
    server_pid: int = 0
    list_count: int = 0
    efs: dict[str, tuple[int, float]] = field(default_factory=dict)
    """For each filter, the chosen `ef` and its recall."""
    times: dict[str, list[list[float]]] = field(default_factory=lambda: defaultdict(list))
    """For each case and round, the wall and CPU seconds."""
    has_failed: bool = False

    @contextmanager
    def worker(self, collection: str) -> Iterator[Callable[..., Any]]:
        """Start a process for one of the store's collections, and yield a function that calls a `Worker` method."""
        directory = self.work / f"{self.name}-{collection}"
        words = map(str, (self.name, self.work, directory, self.port, self.server_pid, self.list_count))
        with subprocess.Popen(
            wrap_command([self.python, "-m", "bench.compare.store_worker", *words]),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
            env=os.environ | {"ELANUS_EMBEDDED_IDLE_EXIT_S": "3"},
        ) as process:

            def call(*words: Any) -> Any:
                assert process.stdin is not None and process.stdout is not None
                with suppress(BrokenPipeError):
                    print(json.dumps(words), file=process.stdin, flush=True)
                if not (line := process.stdout.readline()):
                    raise WorkerError(self.name)
                return json.loads(line)

            yield call
            helper_pid = 0 if self.has_failed else call("close")
        with suppress(psutil.NoSuchProcess):
            while helper_pid and not self.port and psutil.Process(helper_pid).status() != psutil.STATUS_ZOMBIE:
                time.sleep(0.05)


def synthetic(row_count: int, dimension: int, work: Path) -> Dataset:
    """Return clustered vectors of a low intrinsic dimension, as embeddings have, in a mapped file."""
    random = np.random.default_rng(SEED)
    centres = random.standard_normal((CLUSTERS, LATENT_DIMENSIONS), np.float32)
    projection = random.standard_normal((LATENT_DIMENSIONS, dimension), np.float32) / np.float32(LATENT_DIMENSIONS**0.5)

    def draw(count: int) -> Any:
        latent = centres[random.integers(CLUSTERS, size=count)]
        drawn = (latent + random.standard_normal(latent.shape, np.float32)) @ projection
        drawn += 0.2 * random.standard_normal(drawn.shape, np.float32)
        return drawn / np.linalg.norm(drawn, axis=1, keepdims=True)

    vectors = np.lib.format.open_memmap(work / "vectors.npy", "w+", np.float32, (row_count, dimension))
    for start in range(0, row_count, 10_000):
        vectors[start : start + 10_000] = draw(min(10_000, row_count - start))
    texts, sizes = ["libs"] * row_count, random.integers(100_000, size=row_count)
    return Dataset("synthetic", np.asarray(vectors), draw(3 * RECALL_QUERIES), texts, texts, sizes, 33_333, False)


def prepare_data(options: argparse.Namespace, work: Path) -> Dataset:
    """Load or generate the data, and write it for the workers."""
    if options.large:
        data = synthetic(options.rows or 1_000_000, 768, work)
    else:
        data = load(options.data or (FULL_DATA if FULL_DATA.exists() else SAMPLE), options.rows)
        np.save(work / "vectors.npy", data.vectors)
    write_data(data, work)
    return replace(data, queries=data.queries[: RECALL_QUERIES // (4 if options.quick else 1)])


def write_data(data: Dataset, work: Path) -> None:
    """Write the queries and the scalar fields for the workers."""
    np.save(work / "queries.npy", data.queries)
    fields = zip(data.section, data.priority, data.size_kb.tolist(), strict=True)
    (work / "fields.json").write_text(json.dumps(list(fields)))


def prepare_stores(names: Sequence[str], servers: ExitStack) -> tuple[Path, list[Contender]]:
    """Return a new working directory and the stores, which last as long as `servers`."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the data directory is removed
    if any(issubclass(STORES[name], Elanus) and not STORES[name].packages for name in names):
        ELANUS.setup()
        compile_kernel()
    CACHE.mkdir(parents=True, exist_ok=True)
    work = Path(tempfile.mkdtemp(prefix="stores-", dir=CACHE))
    work.chmod(0o755)  # PostgreSQL may run as another user
    servers.callback(shutil.rmtree, work, ignore_errors=True)
    return work, [prepare_store(name, work, servers) for name in names]


def prepare_store(name: str, work: Path, servers: ExitStack) -> Contender:
    """Install a store, and start its server if it has one."""
    packages = STORES[name].packages
    python = (
        str(virtual_environment(f"store-{name}", *packages, "numpy") / "bin/python") if packages else sys.executable
    )
    contender = Contender(name, python, work)
    if (system := SERVERS.get(name)) is not None:
        system.setup()
        directory = work / f"{name}-server"
        directory.mkdir()
        launch = system.launch(directory)
        if system is ELANUS:
            launch = replace(launch, command=(*launch.command, "--processes", "1"))
        server = servers.enter_context(launch.start())
        contender.port, contender.server_pid = launch.port, server.pid
        deadline_s = time.monotonic() + START_S_MAX
        while not system.client(launch.port).answers():
            server.check_alive()
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"the server of {name} does not answer")
            time.sleep(0.1)
    return contender


def in_turns(contenders: Sequence[Contender], rounds: int, case: str, measure: Callable[[Contender], Any]) -> None:
    """Measure a case in rounds. A store that fails is left out from then on."""
    able = [one for one in contenders if case not in STORES[one.name].lacks]
    print(f"bench: {CASES[case][0]}", file=sys.stderr)
    for number in range(rounds if able else 0):
        first = number % len(able)
        for one in (*able[first:], *able[:first]):
            try:
                if not one.has_failed:
                    one.times[case].append(measure(one))
            except WorkerError:
                one.has_failed = True


def choose_ef(call: Callable[..., Any], data: Dataset, below: int | None, efs: Sequence[int]) -> tuple[int, float]:
    """Return the smallest of `efs` that reaches RECALL_MIN, or else the largest, and its recall."""

    @cache
    def recall(ef: int) -> float:
        found = call("answers", ef, below and [below], len(data.queries))
        responses = np.array([(keys + [-1] * K)[:K] for keys in found])
        return data.recall(responses) if below is None else data.filtered_recall(responses, 0)

    ef = efs[bisect_left(efs, RECALL_MIN, hi=len(efs) - 1, key=recall)]
    return ef, recall(ef)


def write_concurrently(calls: Sequence[Callable[..., Any]]) -> list[float]:
    """Let the writers insert at once for a while, and return the wall and CPU time per row."""
    end_s = time.time() + WRITING_S
    with ThreadPoolExecutor(len(calls)) as threads:
        row_counts, pids, own_s, server_s = zip(
            *threads.map(lambda call: call("write_until", end_s), calls), strict=True
        )
    cpu_s = sum(own_s) + sum(dict(zip(pids, server_s, strict=True)).values())  # They may share their server's process.
    return [WRITING_S / sum(row_counts), cpu_s / sum(row_counts)]


def measure(contenders: Sequence[Contender], data: Dataset, rounds: int) -> None:
    """Measure all cases."""

    def build(one: Contender) -> Any:
        with one.worker("reads") as call:
            call("create")
            return call("build")

    def reopen(one: Contender) -> Any:
        with one.worker("reads") as call:
            return call("open")

    in_turns(contenders, 1, "build", build)
    in_turns(contenders, min(rounds, OPEN_ROUNDS_MAX), "open", reopen)
    few = replace(data, size_bound=int(np.quantile(data.size_kb, 0.01)) + 1)
    with ExitStack() as stack:

        @cache
        def worker(name: str, collection: str) -> Callable[..., Any]:
            call = stack.enter_context(next(one for one in contenders if one.name == name).worker(collection))
            call("open" if collection == "reads" else "create")
            return call

        def search(case: str, judge: Dataset, below: int | None, one: Contender) -> Any:
            call, tuned = worker(one.name, "reads"), "plain" if case == "fields" else case
            if tuned not in one.efs:
                is_fixed = STORES[one.name].has_one_ef and case != "plain"
                one.efs[tuned] = choose_ef(call, judge, below, one.efs["plain"][:1] if is_fixed else EFS)
            return call("search", one.efs[tuned][0], below and [below], case == "fields")

        def search_changed(one: Contender) -> Any:
            call = worker(one.name, "reads")
            if not one.times["unflushed"]:
                call("change")
            return call("search", one.efs["plain"][0], None, False)

        @cache
        def writers(name: str) -> list[Callable[..., Any]]:
            one = next(one for one in contenders if one.name == name)
            calls = [stack.enter_context(one.worker("writes")) for _ in range(WRITERS)]
            for number, call in enumerate(calls, 1):
                call("join", number << 32)
            return calls

        def insert(row_count: int, syncs: bool, one: Contender) -> Any:
            return worker(one.name, "writes")("insert", row_count, syncs)

        for case, judge in (("plain", data), ("third", data), ("percent", few), ("fields", data)):
            below = judge.size_bound if case in ("third", "percent") else None
            in_turns(contenders, rounds, case, partial(search, case, judge, below))
        in_turns(
            contenders,
            rounds,
            "changing",
            lambda one: worker(one.name, "reads")("search_windows", one.efs["percent"][0]),
        )
        in_turns(contenders, rounds, "get", lambda one: worker(one.name, "reads")("get"))
        in_turns(contenders, rounds, "unflushed", search_changed)
        for case, row_count in (("insert", 1), ("durable", 1), ("batch", 1000)):
            in_turns(contenders, rounds, case, partial(insert, row_count, case == "durable"))
        served = [one for one in contenders if one.port]
        in_turns(served, rounds, "writers", lambda one: write_concurrently(writers(one.name)))
    print(f"{len(data.vectors):,} rows of {data.vectors.shape[1]} dimensions from {data.source}; ", end="")
    print(f"the filters pass {data.mask.mean():.1%} and {few.mask.mean():.1%}; load {os.getloadavg()[0]:.1f}")


def report(contenders: Sequence[Contender], *, with_cpu_times: bool) -> None:
    """Print the times, the ratios, and what a comparison has to take into account."""
    times = {one.name: {case: np.array(seen) for case, seen in one.times.items() if seen} for one in contenders}

    def cell(own: dict[str, Any], case: str, clock: int) -> str:
        unit = CASES[case][1]
        return f"{np.median(own[case][:, clock]) * SCALES[unit]:,.{0 if unit == 'µs' else 2}f}" if case in own else ""

    titles = ["Wall time"]
    if with_cpu_times:
        titles.append("CPU time, with the server's")
    for clock, title in enumerate(titles):
        rows = [[", ".join(CASES[case]), *(cell(own, case, clock) for own in times.values())] for case in CASES]
        print_table([title, *times], [row for row in rows if any(row[1:])])
    ratios = []
    for ours, references, cases in RATIOS:
        for case in cases:
            able = [name for name in references if case in times.get(name, ())]
            if able and case in times.get(ours, ()):
                cells = [
                    ratio(times[ours][case], {name: times[name][case] for name in able}, clock) for clock in (0, 1)
                ]
                ratios.append([f"{ours}: {CASES[case][0]}", *cells])
    print_table(["Ratio to the fastest reference (quartiles)", "Wall time", "CPU time"], ratios)
    notes = [
        [one.name, ", ".join(f"{ef} ({recall:.3f})" for ef, recall in one.efs.values()), STORES[one.name].durability]
        for one in contenders
    ]
    print_table(["Store", "ef (recall): plain, a third, 1 %", "When insert returns, the row is"], notes)


def ratio(ours: Any, references: dict[str, Any], clock: int) -> str:
    """Format our ratio to the fastest reference, over the rounds that both completed."""
    best = min(references, key=lambda name: np.median(references[name][:, clock]))
    rounds = min(len(ours), len(references[best]))
    low, median, high = np.percentile(ours[:rounds, clock] / references[best][:rounds, clock], (25, 50, 75))
    return f"{median:.2f} ({low:.2f} to {high:.2f}) {best}"


def report_failures(contenders: Sequence[Contender]) -> int:
    """Name the stores that have failed, and return the exit code."""
    failed = [one.name for one in contenders if one.has_failed]
    if failed:
        print(f"\nFailed: {', '.join(failed)}")
    return 1 if failed else 0


def main() -> int:
    """Run the comparison. Return 1 if a store failed."""
    parser = argparse.ArgumentParser(prog="python -m bench.parts.stores", description=__doc__)
    parser.add_argument("--stores", help=f"comma-separated choice of {','.join(STORES)} (default: all)")
    parser.add_argument("--rows", type=int, help="rows to insert (default: all that are not held out)")
    parser.add_argument("--data", type=Path, help=f"Parquet file (default: {FULL_DATA}, else the bundled sample)")
    parser.add_argument("--large", action="store_true", help=f"1,000,000 × 768 synthetic vectors; {LARGE_STORES}")
    parser.add_argument("--quick", action="store_true", help="3 rounds instead of 9, and fewer queries for the recall")
    parser.add_argument("--core", type=int, help="run every process on this core (default: on all)")
    parser.add_argument("--cpu-times", action="store_true", help="print each store's CPU times, not only their ratios")
    options = parser.parse_args()
    names = (options.stores or (LARGE_STORES if options.large else ",".join(STORES))).split(",")
    if unknown := set(names) - set(STORES):
        parser.error(f"unknown stores: {', '.join(sorted(unknown))}")
    if options.core is not None:
        os.sched_setaffinity(0, {options.core})
    with ExitStack() as servers:
        work, contenders = prepare_stores(names, servers)
        measure(contenders, prepare_data(options, work), 3 if options.quick else 9)
    report(contenders, with_cpu_times=options.cpu_times)
    return report_failures(contenders)


if __name__ == "__main__":
    raise SystemExit(main())
