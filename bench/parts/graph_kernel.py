"""The graph kernel beside other graph libraries, without a server: `make bench PART=graph_kernel`.

Each system builds its graph (M 16, efConstruction 200, cosine) in a process of its own. Another process then loads it
and searches on one thread, one query per call from Python. The systems take turns, and all times are CPU time. The time
at a recall@10 is interpolated between the two values of ef around it. Elanus's build includes its calibration and the
serialization, and its search is the planner's, with exact scores. It maps its file, so its first few thousand searches
after a load take up to several times as long.

`--large` uses 1,000,000 generated vectors of 768 dimensions, whose codes exceed any CPU cache, and adds the embedded
store zvec. It takes 10 GB of memory, 25 GB of disk and hours of CPU time; Elanus, faiss and zvec alone take half an
hour with `--ef-construction 40`. `--avx2` hides AVX-512 from Elanus and faiss; the other libraries have no such switch.
"""

from __future__ import annotations

import argparse
import json
import math
import multiprocessing
import os
import shutil
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from importlib import import_module
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from bench.support.environment import CACHE, import_from, virtual_environment
from bench.support.results import print_row, print_table
from bench.support.workload import TIE_EPSILON, K, load

M, EF_CONSTRUCTION = 16, 200
RECALLS = (0.95, 0.99)
EFS = (10, 16, 24, 32, 48, 64, 96, 128, 192, 256, 384, 512, 768)
JUDGED, WARMING, TIMED = 1000, 100, 400
"""The queries that measure recall, and those that each round runs before and while it is timed."""
LARGE = (1_000_000, 768)
CENTRES, LATENT, BLOCK = 2000, 48, 20_000
ZVEC_BATCH = 1000
MIB = 1 << 20
WITHOUT_AVX512 = {
    "NPY_DISABLE_CPU_FEATURES": "X86_V4 AVX512_SKX AVX512_CLX AVX512_CNL AVX512_ICL AVX512_SPR",
    "FAISS_OPT_LEVEL": "avx2",
    "FAISS_SIMD_LEVEL": "AVX2",
}

Searcher = Callable[[int], Callable[[np.ndarray], Any]]
"""Given ef, returns a function from one query (1, dim) to its rows."""


# --- the systems ----------------------------------------------------------------------------------------------------


def build_elanus(library: Any, vectors: np.ndarray, path: Path, threads: int, ef: int) -> None:
    from elanus.index.contract import ResolvedIndex
    from elanus.index.vectors import OwnVectors
    from elanus.model.types import Metric

    resolved = ResolvedIndex("HNSW", Metric.COSINE, {"M": M, "efConstruction": ef}, True)
    with path.open("wb") as file:
        file.writelines(library.build(resolved, vectors.view(OwnVectors), threads))


def open_elanus(library: Any, vectors: np.ndarray, path: Path) -> Searcher:
    from elanus.index.planner import VectorSearch, plan_vector_search
    from elanus.index.vectors import Vectors

    index, column = library.load(memoryview(np.memmap(path, np.uint8, "r"))), Vectors(vectors)

    def at(ef: int) -> Callable[[np.ndarray], Any]:
        metric, params = index.metric, {"ef": ef}
        run = plan_vector_search(index, column, VectorSearch(vectors[:1], K, metric, params)).run
        return lambda query: run(VectorSearch(query, K, metric, params)).rows

    return at


def build_faiss(library: Any, vectors: np.ndarray, path: Path, threads: int, ef: int) -> None:
    library.omp_set_num_threads(threads)
    index = library.IndexHNSWFlat(vectors.shape[1], M, library.METRIC_INNER_PRODUCT)
    index.hnsw.efConstruction = ef
    index.add(vectors)
    library.write_index(index, str(path))


def open_faiss(library: Any, vectors: np.ndarray, path: Path) -> Searcher:
    index = library.read_index(str(path))

    def at(ef: int) -> Callable[[np.ndarray], Any]:
        index.hnsw.efSearch = ef
        return lambda query: index.search(query, K)[1]

    return at


def build_hnswlib(library: Any, vectors: np.ndarray, path: Path, threads: int, ef: int) -> None:
    index = library.Index("ip", vectors.shape[1])
    index.init_index(len(vectors), M, ef)
    index.add_items(vectors, num_threads=threads)
    index.save_index(str(path))


def open_hnswlib(library: Any, vectors: np.ndarray, path: Path) -> Searcher:
    index = library.Index("ip", vectors.shape[1])
    index.load_index(str(path))

    def at(ef: int) -> Callable[[np.ndarray], Any]:
        index.set_ef(ef)
        return lambda query: index.knn_query(query, K, num_threads=1)[0]

    return at


def build_symphony(library: Any, vectors: np.ndarray, path: Path, threads: int, ef: int) -> None:
    index = library.SymqgIndex(vectors.shape[1], max_degree=2 * M, ef_construction=ef)
    index.add(vectors, num_threads=threads)
    index.save(str(path))


def open_symphony(library: Any, vectors: np.ndarray, path: Path) -> Searcher:
    index = library.SymqgIndex.load(str(path))
    return lambda ef: lambda query: index.search(query, K, ef, num_threads=1)[0]


def build_zvec(library: Any, vectors: np.ndarray, path: Path, threads: int, ef: int) -> None:
    library.init(query_threads=1, optimize_threads=threads)
    graph = library.HnswIndexParam(metric_type=library.MetricType.COSINE, m=M, ef_construction=ef)
    column = library.VectorSchema("v", library.DataType.VECTOR_FP32, vectors.shape[1], index_param=graph)
    table = library.create_and_open(str(path), library.CollectionSchema(name="graph", vectors=column))
    for start in range(0, len(vectors), ZVEC_BATCH):
        rows = enumerate(vectors[start : start + ZVEC_BATCH].tolist(), start)
        statuses = table.insert([library.Doc(id=str(row), vectors={"v": vector}) for row, vector in rows])
        if not all(status.ok() for status in statuses):
            raise RuntimeError("zvec rejected a row")
    table.flush()
    table.optimize()
    table.close()


def open_zvec(library: Any, vectors: np.ndarray, path: Path) -> Searcher:
    library.init(query_threads=1)
    table = library.open(str(path))

    def search(ef: int, query: np.ndarray) -> list[int]:
        request = library.Query(field_name="v", vector=query[0], param=library.HnswQueryParam(ef=ef))
        return [int(hit.id) for hit in table.query(request, topk=K, output_fields=[])]

    return lambda ef: lambda query: search(ef, query)


class System(NamedTuple):
    """A library: its module, the distribution to install if that is missing, and how it builds and opens a graph."""

    module: str
    requirement: str | None
    build: Callable[[Any, np.ndarray, Path, int, int], None]
    open: Callable[[Any, np.ndarray, Path], Searcher]


SYSTEMS = {
    "elanus": System("elanus.index.registry", None, build_elanus, open_elanus),
    "faiss": System("faiss", None, build_faiss, open_faiss),
    "hnswlib": System("hnswlib", "hnswlib", build_hnswlib, open_hnswlib),
    "symphonyqg": System("rabitqlib", "rabitqlib", build_symphony, open_symphony),
    "zvec": System("zvec", "zvec", build_zvec, open_zvec),
}


# --- their processes ------------------------------------------------------------------------------------------------


def library_of(name: str) -> Any:
    """Import a system's library, installing it first if needed. Elanus's kernel is compiled before any clock starts."""
    system = SYSTEMS[name]
    if system.requirement and find_spec(system.module) is None:
        virtual_environment(f"graph-{name}", system.requirement)
        import_from(f"graph-{name}")
    if name == "elanus" and not import_module("elanus.index.native.graph").KERNEL.wait():
        raise RuntimeError("the graph kernel cannot be compiled here")
    return import_module(system.module)


def build(name: str, directory: Path, path: Path, threads: int, ef: int) -> None:
    """Build a graph, and write its CPU time and peak memory next to it."""
    library, vectors = library_of(name), np.load(directory / "vectors.npy")
    cpu_s = time.process_time()
    SYSTEMS[name].build(library, vectors, path, threads, ef)
    cpu_s = time.process_time() - cpu_s
    # Unlike `ru_maxrss`, this does not include the parent's peak.
    peak_mib = int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024
    path.with_suffix(".json").write_text(json.dumps({"cpu_s": cpu_s, "peak_mib": peak_mib}))


def serve(pipe: Connection, name: str, directory: Path, path: Path) -> None:
    """Answer each (ef, first query, count) with the rows found and the microseconds per query."""
    queries = np.load(directory / "queries.npy")[:, None]
    searcher = SYSTEMS[name].open(library_of(name), np.load(directory / "vectors.npy", mmap_mode="r"), path)
    while request := pipe.recv():
        ef, first, count = request
        search, some = searcher(ef), list(queries[first : first + count])
        for query in queries[:WARMING]:  # Another process has had the caches.
            search(query)
        begun_s = time.process_time()
        found = [search(query) for query in some]
        pipe.send((found, (time.process_time() - begun_s) / len(some) * 1e6))


# --- the data -------------------------------------------------------------------------------------------------------


def generated(rows: int, dimension: int) -> tuple[np.ndarray, np.ndarray]:
    """Return unit vectors and queries in clusters near a subspace, like embeddings."""
    random = np.random.default_rng(7)
    centres = random.standard_normal((CENTRES, LATENT), np.float32)
    lift = random.standard_normal((LATENT, dimension), np.float32) / np.float32(math.sqrt(LATENT))
    made = np.empty((rows + 3 * JUDGED, dimension), np.float32)
    for start in range(0, len(made), BLOCK):
        block = made[start : start + BLOCK]
        latent = centres[random.integers(0, CENTRES, len(block))] + random.standard_normal((len(block), LATENT), "f")
        block[:] = latent @ lift + np.float32(0.2) * random.standard_normal(block.shape, np.float32)
        block /= np.linalg.norm(block, axis=1, keepdims=True)
    return made[:rows], made[rows:]


def prepare(options: argparse.Namespace) -> Path:
    """Write the vectors, the queries and each judged query's k-th best score, unless they exist."""
    if options.large:
        rows, dimension = options.rows or LARGE[0], LARGE[1]
        directory = Path(options.folder, f"generated-{rows}x{dimension}")
    else:
        cli = import_module("bench.compare.cli")
        source = options.data or (cli.FULL_DATA if cli.FULL_DATA.exists() else cli.SAMPLE)
        directory = Path(options.folder, f"{source.stem}-{options.rows or 'all'}")
    if not (directory / "kth.npy").exists():
        data = None if options.large else load(source, options.rows)
        vectors, queries = generated(rows, dimension) if data is None else (data.vectors, data.queries)
        best = np.full((len(queries[:JUDGED]), K), -np.inf, np.float32)
        for start in range(0, len(vectors), BLOCK):
            scores = np.concatenate((best, queries[:JUDGED] @ vectors[start : start + BLOCK].T), axis=1)
            best = np.partition(scores, -K, axis=1)[:, -K:]
        directory.mkdir(parents=True, exist_ok=True)
        for name, array in (("vectors", vectors), ("queries", queries), ("kth", best.min(axis=1))):
            np.save(directory / f"{name}.npy", array)
    return directory


def recall_of(found: Sequence[Any], directory: Path) -> float:
    """Return the share of hits that are as similar as the true k-th best. A repeated row counts once."""
    vectors, queries, kth = (
        np.load(directory / f"{name}.npy", mmap_mode="r") for name in ("vectors", "queries", "kth")
    )
    hits = 0
    for query, least, rows in zip(queries, kth, found, strict=False):
        unique = np.unique(np.asarray(rows, np.int64))
        hits += int((vectors[unique[(unique >= 0) & (unique < len(vectors))]] @ query >= least - TIE_EPSILON).sum())
    return hits / K / len(found)


# --- the comparison -------------------------------------------------------------------------------------------------


@dataclass
class Contender:
    """A system's searching process and its results. `times` has each round's microseconds at each recall."""

    pipe: Connection
    built: dict[str, float]
    size_bytes: int
    recalls: dict[int, float] = field(default_factory=dict)
    times: dict[float, list[float]] = field(default_factory=lambda: {recall: [] for recall in RECALLS})

    def ask(self, ef: int, first: int, count: int) -> Any:
        self.pipe.send((ef, first, count))
        return self.pipe.recv()

    def time(self, first: int) -> None:
        """Run one round. Time is interpolated against the logarithm of the share of missed rows."""
        for requested, times in self.times.items():
            below = [ef for ef, recall in self.recalls.items() if recall < requested]
            above = [ef for ef, recall in self.recalls.items() if recall >= requested]
            if above:
                around = [ef for ef in below if ef < above[0]][-1:] + above[:1]
                missed = [-math.log(1.00001 - self.recalls[ef]) for ef in around]
                spent = [self.ask(ef, first, TIMED)[1] for ef in around]
                times.append(float(np.interp(-math.log(1 - requested), missed, spent)))


def enter(name: str, directory: Path, options: argparse.Namespace) -> Contender:
    """Build or reuse a system's graph, start its process and measure its recall. Raises EOFError if it fails."""
    context = multiprocessing.get_context("spawn")
    path = directory / f"{name}{'-avx2' if options.avx2 else ''}-{options.threads}-{options.ef_construction}.graph"
    if not (name in options.reuse and path.with_suffix(".json").exists()):
        path.with_suffix(".json").unlink(missing_ok=True)
        if path.is_dir():
            shutil.rmtree(path)
        builder = context.Process(target=build, args=(name, directory, path, options.threads, options.ef_construction))
        builder.start()
        builder.join()
        if builder.exitcode:
            raise EOFError
    pipe, theirs = context.Pipe()
    context.Process(target=serve, args=(theirs, name, directory, path), daemon=True).start()
    theirs.close()
    size_bytes = sum(file.stat().st_size for file in (path, *path.rglob("*")) if file.is_file())
    contender = Contender(pipe, json.loads(path.with_suffix(".json").read_text()), size_bytes)
    for ef in EFS:
        contender.recalls[ef] = recall_of(contender.ask(ef, 0, JUDGED)[0], directory)
        if contender.recalls[ef] >= max(RECALLS):
            break
    contender.ask(ef, JUDGED, 2 * JUDGED)  # So that no round pays for the first access to a page of a mapped file.
    print(name, *(f"ef {ef}: {recall:.3f}" for ef, recall in contender.recalls.items()), sep="  ", flush=True)
    return contender


def report(contenders: dict[str, Contender]) -> None:
    """Print a Markdown table. A ratio is the median over the rounds of Elanus's time divided by the system's."""
    timed = [f"µs at {recall} (Elanus / it)" for recall in RECALLS]
    print_table(["System", "Build, CPU s", "Build peak, MiB", "File, MiB", *timed])
    for name, one in contenders.items():
        cells = [f"{one.built['cpu_s']:.1f}", f"{one.built['peak_mib']:.0f}", f"{one.size_bytes / MIB:.0f}"]
        for recall, times in one.times.items():
            ours = contenders["elanus"].times[recall] if "elanus" in contenders else []
            ratio = f" ({np.median(np.divide(ours, times)):.2f})" if ours and times else ""
            cells.append(f"{np.median(times):.0f}{ratio}" if times else "not reached")
        print_row(name, *cells)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, help="default: all, but zvec only with --large")
    parser.add_argument("--data", type=Path, help="a Parquet file of Debian packages; default: that of `make bench`")
    parser.add_argument("--large", action="store_true", help="use generated vectors, 1,000,000 x 768")
    parser.add_argument("--rows", type=int, help="use only this many rows")
    parser.add_argument("--avx2", action="store_true", help="hide AVX-512 from Elanus and faiss")
    parser.add_argument("--threads", type=int, default=1, help="the threads of a build")
    parser.add_argument("--ef-construction", type=int, default=EF_CONSTRUCTION)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--reuse", nargs="+", default=[], choices=SYSTEMS, help="keep these graphs of an earlier run")
    parser.add_argument("--folder", type=Path, default=CACHE / "graph-kernel")
    options = parser.parse_args()
    directory = prepare(options)
    os.environ |= dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"), "1")
    os.environ |= WITHOUT_AVX512 if options.avx2 else {}
    names = options.systems or [name for name in SYSTEMS if options.large or name != "zvec"]
    contenders: dict[str, Contender] = {}
    for name in names:
        try:
            contenders[name] = enter(name, directory, options)
        except (EOFError, ConnectionError):
            print(name, "failed and is left out", flush=True)
    starts = max(1, len(np.load(directory / "queries.npy")) // TIMED)
    for number in range(options.rounds):
        for contender in list(contenders.values())[:: -1 if number % 2 else 1]:
            contender.time((starts - 1 - number) % starts * TIMED)
    for contender in contenders.values():
        contender.pipe.send(None)
    report(contenders)
    return len(contenders) < len(names)


if __name__ == "__main__":
    raise SystemExit(main())
