"""Searches of 1,000 tenants' chunks, with and without a partition key: `make bench PART=tenants`. Linux only.

A document has 20 chunks with UUID keys, one tenant (Zipf) and one of 100 areas of subject. No call repeats its vector
or its filter. The servers take turns of ten calls, and a cell is the median CPU time of a call, with its recall. The
previous release builds the stores, and each server gets a copy. qdrant-edge runs in this process, without a network,
at the least width that gives a recall of 0.95, or else exactly.
"""

from __future__ import annotations

import argparse
import importlib
import importlib.util
import shutil
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
from pymilvus import DataType
from tests.support.releases import PREVIOUS_COMMIT
from threadpoolctl import threadpool_limits

import elanus
from bench.compare.cli import FULL_DATA, SAMPLE
from bench.documents.corpus import DOCUMENT_CHUNKS, Corpus
from bench.documents.server import CHUNKS, Elanus, serve
from bench.support.environment import ROOT
from bench.support.results import GOAL_MISSED, print_table
from bench.support.workload import TIE_EPSILON, Floats, Ints, K
from bench.systems.servers import unpack_source

AREAS: Final = 100
OWNERS: Final = 5000
BATCH_ROWS: Final = 5000
TURN_CALLS: Final = 10
RECALL_MIN: Final = 0.95
WIDTHS: Final = (32, 64, 128, 256, 512, 1024, 0)
"""The last stands for an exact search."""
FIELD, KEY, PREVIOUS, QDRANT = "Plain field", "Partition key", ", previous release", "qdrant-edge"
TOP, DOCUMENTS = "Top 10 of all tenants", "10 documents"
LOOSE, STRICT = "10 documents of up to 3 chunks", "10 documents of 3 chunks, strict"
SHORT_LIST, LONG_LIST = "Top 10, `in` of 250 numbers", "Top 10, `in` of 260 numbers"


class Call(NamedTuple):
    """A search among the rows whose `field` has one of `values` (all, without a field), with these arguments."""

    vectors: Floats
    field: str = ""
    values: tuple[Any, ...] = ()
    options: dict[str, Any] = {}


class Chunks:
    """The rows. `columns` has the scalar fields other than the key."""

    def __init__(self, source: Path, row_count: int, dimension: int) -> None:
        self._corpus, self._dimension = Corpus(source, row_count), dimension
        corpus, rng = self._corpus, np.random.default_rng(5)
        self.keys, self.vectors = corpus.keys[:row_count], self._shorten(corpus.vectors[:row_count])
        del corpus.vectors
        count = corpus.document_count
        means = self.vectors.reshape(count, DOCUMENT_CHUNKS, -1).mean(axis=1)
        areas = (means @ means[rng.choice(count, AREAS, replace=False)].T).argmax(axis=1)
        self.columns = {
            "tenant": np.array(corpus.tenants[:count], object).repeat(DOCUMENT_CHUNKS),
            "document": np.array(corpus.document_ids[:count], object).repeat(DOCUMENT_CHUNKS),
            "area": areas.repeat(DOCUMENT_CHUNKS),
            "owner": rng.integers(OWNERS, size=count).repeat(DOCUMENT_CHUNKS),
        }
        names, sizes = np.unique(corpus.tenants[:count], return_counts=True)
        self.tenants: list[str] = names[np.argsort(-sizes, kind="stable")].tolist()
        """From the largest to the smallest."""

    def _shorten(self, vectors: Floats) -> Floats:
        kept = vectors[:, : self._dimension]
        return np.asarray(kept / np.linalg.norm(kept, axis=1, keepdims=True), np.float32)

    def draw_queries(self, rng: np.random.Generator, count: int = 1) -> Floats:
        return self._shorten(np.array([self._corpus.draw_vector(rng) for _ in range(count)]))

    def list_batches(self) -> Iterator[pa.Table]:
        for start in range(0, len(self.keys), BATCH_ROWS):
            rows = slice(start, start + BATCH_ROWS)
            vectors = pa.FixedSizeListArray.from_arrays(self.vectors[rows].ravel(), self.vectors.shape[1])
            scalars = {name: column[rows] for name, column in self.columns.items()}
            yield pa.table({"id": self.keys[rows], "vector": vectors, **scalars})

    def find_best_scores(self, call: Call) -> Floats | None:
        """Return the scores of the first query's true hits, or None for a grouping other than by document alone."""
        if call.options not in ({}, {"group_by_field": "document"}):
            return None
        rows: Ints | slice = slice(None)
        if call.field:
            is_named = np.isin(self.columns[call.field][::DOCUMENT_CHUNKS], call.values)
            rows = is_named.repeat(DOCUMENT_CHUNKS).nonzero()[0]
        scores = self.vectors[rows] @ call.vectors[0]
        if call.options:
            scores = scores.reshape(-1, DOCUMENT_CHUNKS).max(axis=1)
        return np.asarray(np.sort(scores)[-K:])


def define_calls(chunks: Chunks) -> dict[str, Callable[[np.random.Generator], Call]]:
    """Return a function that draws a call, by the name of its line."""

    def of_tenant(ranks: slice, **options: Any) -> Callable[[np.random.Generator], Call]:
        tenants = chunks.tenants[ranks]
        return lambda rng: Call(chunks.draw_queries(rng), "tenant", (tenants[rng.integers(len(tenants))],), options)

    def of_owners(count: int) -> Callable[[np.random.Generator], Call]:
        return lambda rng: Call(chunks.draw_queries(rng), "owner", tuple(rng.choice(OWNERS, count, False).tolist()))

    def of_all(query_count: int = 1, **options: Any) -> Callable[[np.random.Generator], Call]:
        return lambda rng: Call(chunks.draw_queries(rng, query_count), options=options)

    return {
        "Top 10 of a small tenant": of_tenant(slice(100, None)),
        "Top 10 of a medium tenant": of_tenant(slice(5, 20)),
        "Top 10 of the largest tenant": of_tenant(slice(1)),
        TOP: of_all(),
        SHORT_LIST: of_owners(250),
        LONG_LIST: of_owners(260),
        DOCUMENTS: of_all(group_by_field="document"),
        LOOSE: of_all(group_by_field="document", group_size=3),
        STRICT: of_all(group_by_field="document", group_size=3, strict_group_size=True),
        "10 documents of a medium tenant": of_tenant(slice(5, 20), group_by_field="document"),
        "10 of 100 areas": of_all(group_by_field="area"),
        "10 documents for each of 20 queries": of_all(20, group_by_field="document"),
    }


class Server:
    """Elanus, called by pymilvus."""

    def __init__(self, server: Elanus) -> None:
        self._client, self.read_cpu_ms = server.client, server.read_cpu_ms

    def search(self, call: Call) -> list[float]:
        condition = ""
        if call.field:
            condition = (
                f"{call.field} == {call.values[0]!r}"
                if len(call.values) == 1
                else f"{call.field} in {list(call.values)}"
            )
        return list(self._client.search(CHUNKS, call.vectors.tolist(), condition, K, **call.options)[0].distances)


class Qdrant:
    """qdrant-edge with SQ8 and rescoring, an index on the owner, and further links for each tenant."""

    def __init__(self, directory: Path, chunks: Chunks) -> None:
        self._edge, self.width = importlib.import_module("qdrant_edge"), WIDTHS[0]
        if not directory.exists():
            self._build(directory.with_suffix(".new"), chunks)
            directory.with_suffix(".new").rename(directory)
        self._shard = self._edge.EdgeShard.load(str(directory))

    def _build(self, directory: Path, chunks: Chunks) -> None:
        edge = self._edge
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
        config = edge.EdgeConfig(
            vectors=edge.EdgeVectorParams(chunks.vectors.shape[1], edge.Distance.Cosine),
            hnsw_config=edge.HnswIndexConfig(m=16, ef_construct=64, full_scan_threshold=10_000),
            quantization_config=edge.ScalarQuantizationConfig(edge.ScalarType.Int8),
            optimizers=edge.EdgeOptimizersConfig(
                default_segment_number=1, max_segment_size=10**8, indexing_threshold=1000
            ),
            wal_enabled=False,
        )
        with closing(edge.EdgeShard.create(str(directory), config)) as shard:
            for number, batch in enumerate(chunks.list_batches()):
                keys = range(number * BATCH_ROWS, number * BATCH_ROWS + len(batch))
                vectors, payloads = chunks.vectors[keys].tolist(), batch.select(["tenant", "owner"]).to_pylist()
                shard.update(edge.UpdateOperation.upsert_points(list(map(edge.Point, keys, vectors, payloads))))
            owners = edge.IntegerIndexParams(lookup=True, range=False, enable_hnsw=False)
            for field, index in (("tenant", edge.KeywordIndexParams(is_tenant=True)), ("owner", owners)):
                shard.update(edge.UpdateOperation.create_field_index(field, index))
            while shard.optimize():
                pass

    def read_cpu_ms(self) -> float:
        return 1000 * time.process_time()

    def search(self, call: Call) -> list[float]:
        edge, condition = self._edge, None
        if call.field:
            match = edge.MatchValue(*call.values) if len(call.values) == 1 else edge.MatchAny(list(call.values))
            condition = edge.Filter(must=[edge.FieldCondition(call.field, match=match)])
        rescoring = edge.QuantizationSearchParams(rescore=True, oversampling=2.0)
        params = edge.SearchParams(hnsw_ef=self.width or None, exact=not self.width, quantization=rescoring)
        query = edge.Query.Nearest(call.vectors[0].tolist())
        return [hit.score for hit in self._shard.search(edge.SearchRequest(query, K, 0, condition, params))]

    def close(self) -> None:
        self._shard.close()


class Cell(NamedTuple):
    """The CPU time of a call, its number of hits, and its recall (NaN: not measured)."""

    cpu_ms: float
    hit_count: float
    recall: float

    def __str__(self) -> str:
        return f"{self.cpu_ms:.1f}" + ("" if np.isnan(self.recall) else f" ({self.recall:.3f})")


def measure_recall(scores: list[float], best: Floats | None) -> float:
    if best is None or not len(best):
        return np.nan
    return np.count_nonzero(np.array(scores) >= best[0] - 10 * TIE_EPSILON) / len(best)


def measure_line(systems: dict[str, Server | Qdrant], turns: list[list[Call]], chunks: Chunks) -> dict[str, Cell]:
    """Return each system's cell. The first turn warms it up."""
    best = [[chunks.find_best_scores(call) for call in turn] for turn in turns]
    if turns[0][0].options:
        systems = {label: system for label, system in systems.items() if label != QDRANT}
    elif isinstance(peer := systems.get(QDRANT), Qdrant):
        for peer.width in WIDTHS:
            if np.mean(list(map(measure_recall, map(peer.search, turns[0]), best[0]))) >= RECALL_MIN:
                break
    cells: dict[str, list[Cell]] = {label: [] for label in systems}
    for turn, best_of_turn in zip(turns, best, strict=True):
        for label, system in systems.items():
            before_ms = system.read_cpu_ms()
            answers = list(map(system.search, turn))
            cpu_ms = (system.read_cpu_ms() - before_ms) / len(turn)
            recall = statistics.fmean(map(measure_recall, answers, best_of_turn))
            cells[label].append(Cell(cpu_ms, statistics.fmean(map(len, answers)), recall))
    figures = {label: np.array(own[1:]) for label, own in cells.items()}
    return {label: Cell(np.median(own[:, 0]), *own[:, 1:].mean(axis=0)) for label, own in figures.items()}


def measure_lines(
    systems: dict[str, Server | Qdrant], chunks: Chunks, rng: np.random.Generator, turn_count: int
) -> dict[str, dict[str, Cell]]:
    """Return the cells of every line, by its name."""
    lines = {}
    for name, draw in define_calls(chunks).items():
        call_count = TURN_CALLS if len(draw(rng).vectors) == 1 else 1
        turns = [[draw(rng) for _ in range(call_count)] for _ in range(turn_count + 1)]
        lines[name] = measure_line(systems, turns, chunks)
    return lines


def run_source(source: Path) -> tuple[str, ...]:
    """Return the command that runs the Elanus of a source directory."""
    return "env", f"PYTHONPATH={source}", sys.executable, "-m", "elanus"


def build_store(directory: Path, chunks: Chunks, *, has_partition_key: bool) -> None:
    """Store and merge the rows, and index them afterwards, which spares one build of each row."""
    building = directory.with_suffix(".new")
    shutil.rmtree(building, ignore_errors=True)
    with serve(building, "8G", run_source(unpack_source(PREVIOUS_COMMIT))) as server:
        client = server.client
        schema = client.create_schema().add_field("id", DataType.VARCHAR, max_length=36, is_primary=True)
        schema.add_field("vector", DataType.FLOAT_VECTOR, dim=chunks.vectors.shape[1])
        schema.add_field("tenant", DataType.VARCHAR, max_length=36, is_partition_key=has_partition_key)
        schema.add_field("document", DataType.VARCHAR, max_length=36)
        schema.add_field("area", DataType.INT64).add_field("owner", DataType.INT64)
        client.create_collection(CHUNKS, schema=schema)
        elanus.write(client, CHUNKS, chunks.list_batches())
        client.flush(CHUNKS)
        job = client.compact(CHUNKS)
        while client.get_compaction_state(job) != "Completed":
            time.sleep(1)
        client.create_index(CHUNKS, client.prepare_index_params("vector", index_type="AUTOINDEX", metric_type="COSINE"))
        client.load_collection(CHUNKS)
        server.wait_until_idle()
    building.rename(directory)


def start_systems(stack: ExitStack, chunks: Chunks, options: argparse.Namespace) -> dict[str, Server | Qdrant]:
    temporary = Path(stack.enter_context(TemporaryDirectory(prefix="elanus-tenants-")))
    stores = (options.keep or temporary).resolve() / f"{options.rows}-{options.dimension}"
    stores.mkdir(parents=True, exist_ok=True)
    layouts = {FIELD: stores / "field", KEY: stores / "key"}
    for layout, store in layouts.items():
        if not store.exists():
            build_store(store, chunks, has_partition_key=layout == KEY)
    sources = {"": ROOT / "src"} | ({PREVIOUS: unpack_source(PREVIOUS_COMMIT)} if options.previous else {})
    systems: dict[str, Server | Qdrant] = {}
    for suffix, source in sources.items():
        for layout, store in layouts.items():
            copy = shutil.copytree(store, temporary / f"copy-{len(systems)}")
            server = stack.enter_context(serve(copy, "8G", run_source(source)))
            systems[layout + suffix] = Server(server)
            server.client.load_collection(CHUNKS)
            systems[layout + suffix].search(Call(chunks.vectors[:1]))  # Files are verified after the first search.
            server.wait_until_idle()
    if options.peer:
        systems[QDRANT] = stack.enter_context(closing(Qdrant(stores / "qdrant", chunks)))
    return systems


def list_goals(lines: dict[str, dict[str, Cell]]) -> Iterator[tuple[str, float, float]]:
    """Yield the name, the measured ratio and the upper bound of each goal."""
    keyed = {name: cells[KEY].cpu_ms for name, cells in lines.items()}
    yield f"{DOCUMENTS}, over the top 10", keyed[DOCUMENTS] / keyed[TOP], 2
    yield f"{STRICT}, over the top 10", keyed[STRICT] / keyed[TOP], 4
    yield "250 numbers, over 260", keyed[SHORT_LIST] / keyed[LONG_LIST], 1.3
    if KEY + PREVIOUS in lines[TOP]:
        grouped = [cells for name, cells in lines.items() if name.startswith("10 ")]
        ratios = [
            cells[layout].cpu_ms / cells[layout + PREVIOUS].cpu_ms for cells in grouped for layout in (FIELD, KEY)
        ]
        yield "The worst grouped search, over the previous release's", max(ratios), 1.05
        shares = [lines[LOOSE][layout].hit_count / lines[LOOSE][layout + PREVIOUS].hit_count for layout in (FIELD, KEY)]
        yield "The share of the previous release's members that groups lack", 1 - min(shares), 0.05


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=200_000)
    parser.add_argument("--dimension", type=int, default=768, help="keep only the first numbers of each vector")
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    parser.add_argument("--turns", type=int, default=9)
    parser.add_argument("--keep", type=Path, metavar="DIRECTORY", help="keep the stores there for the next run")
    parser.add_argument("--previous", action=argparse.BooleanOptionalAction, default=True, help="also the last release")
    parser.add_argument("--peer", action=argparse.BooleanOptionalAction, default=True, help="also qdrant-edge")
    options = parser.parse_args()
    if options.peer and importlib.util.find_spec("qdrant_edge") is None:
        parser.error("pass --no-peer, or install it: sh tools/install.sh .venv/bin/python 'qdrant-edge-py==0.9.*'")
    threadpool_limits(1)  # Idle BLAS threads would spin at the servers' expense.
    chunks, rng = Chunks(options.data, options.rows, options.dimension), np.random.default_rng(1)
    with ExitStack() as stack:
        systems = start_systems(stack, chunks, options)
        # A warm-up: only the server that started last is sure to have its files in the page cache.
        measure_lines(systems, chunks, rng, options.turns)
        lines = measure_lines(systems, chunks, rng, options.turns)
    title = f"CPU ms (recall), {options.rows:,} rows of {options.dimension} dimensions"
    print_table(
        [title, *systems], [(name, *(str(cells.get(label, "")) for label in systems)) for name, cells in lines.items()]
    )
    goals = list(list_goals(lines))
    for name, ratio, bound in goals:
        print(f"\nGoal: {name}: {ratio:.2f} (≤ {bound})", end="")
    print()
    return 0 if all(ratio <= bound for _, ratio, bound in goals) else GOAL_MISSED


if __name__ == "__main__":
    sys.exit(main())
