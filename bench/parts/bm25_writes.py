"""BM25 under writes and at rest, against an earlier commit: `make bench PART=bm25_writes`.

The earlier commit fills a store, and each server gets a copy. Both take every call in turn, and must give the same
hits. The figures are the servers' CPU time. `chunks` has the texts of `bench.parts.live` as after five minutes of its
writes: a segment of which a fifth is deleted, a second segment, and growing rows. Needs Linux.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import numpy as np
from pymilvus import DataType, Function, FunctionType
from tests.support.launcher import ELANUS
from tests.support.releases import COMMIT_0_5, previous_release

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.documents.corpus import DOCUMENT_CHUNKS, Corpus
from bench.documents.server import Elanus, serve
from bench.support.results import GOAL_MISSED, print_row, print_table

SEALED_ROWS, SECOND_ROWS, GROWING_ROWS, UNFLUSHED_ROWS = 100_000, 21_000, 7_000, 40_000
SENTENCES: Final = {"chunks": 21, "unflushed": 21, "large": 1}
"""In a row of each collection."""
WRITES_GOAL, REST_GOAL = 0.7, 1.05
CALLS: Final = 200
PAUSE_S: Final = 0.02
"""Before a search under writes, so that the CPU's caches are as cold as in a lightly used server."""
STILL: Final = ("ELANUS_COMPACTION_ENABLED=false", "ELANUS_MONITORING_RECALL_SAMPLE_RATIO=0")

Call = Callable[[Any], object]
"""Takes a client, and returns what the servers must agree on."""


class Workload:
    """Draws calls, and sends each to all `servers`."""

    def __init__(self, corpus: Corpus, servers: Sequence[Elanus]) -> None:
        self._corpus, self._servers = corpus, servers
        self._rng = np.random.default_rng(len(servers))

    def run(self, call: Call, pause_s: float = 0.0) -> np.ndarray:
        """Return the CPU ms of each server."""
        cpu_ms, replies = np.zeros(len(self._servers)), []
        for number in self._rng.permutation(len(cpu_ms)):
            server = self._servers[number]
            time.sleep(pause_s)
            before_ms = server.read_cpu_ms()
            replies.append(call(server.client))
            cpu_ms[number] = server.read_cpu_ms() - before_ms
        if replies[0] != replies[-1]:
            raise SystemExit(f"bench: the servers disagree: {replies}")
        return cpu_ms

    def insert(self, name: str, keys: range) -> np.ndarray:
        texts = self._corpus.draw_texts(self._rng, len(keys), SENTENCES[name])
        rows = [{"id": key, "text": text} for key, text in zip(keys, texts, strict=True)]
        return self.run(lambda client: client.insert(name, rows)["insert_count"])

    def fill(self, name: str, keys: range) -> None:
        batch_rows = 50_000 // SENTENCES[name]
        for start in range(0, len(keys), batch_rows):
            self.insert(name, keys[start : start + batch_rows])

    def delete(self, name: str, stop: int, document_count: int) -> None:
        """Delete random documents among the keys below `stop`."""
        documents = self._rng.integers(stop // DOCUMENT_CHUNKS, size=(document_count, 1))
        keys = (documents * DOCUMENT_CHUNKS + np.arange(DOCUMENT_CHUNKS)).ravel().tolist()
        self.run(lambda client: client.delete(name, ids=keys)["delete_count"])

    def draw_queries(self, word_count: int) -> list[str]:
        return [self._corpus.draw_words(self._rng, word_count) for _ in range(CALLS)]

    def search(self, name: str, words: str, pause_s: float = 0.0) -> np.ndarray:
        def call(client: Any) -> object:
            (hits,) = client.search(name, [words], output_fields=["text"])
            return list(hits.ids), list(hits.distances)

        return self.run(call, pause_s)

    def warm_up(self, name: str) -> None:
        for words in self.draw_queries(25)[:20]:
            self.search(name, words)
        for server in self._servers:
            server.wait_until_idle()

    def search_under_writes(self, name: str, first_key: int, word_count: int) -> Iterator[np.ndarray]:
        """Replace a document before every third search. As after minutes of use, none is the first to read a block."""
        queries = self.draw_queries(word_count)
        self.run(lambda client: len(client.search(name, queries, output_fields=["text"])))
        for number, words in enumerate(queries):
            if number % 3 == 0:
                key = first_key + number // 3 * DOCUMENT_CHUNKS
                self.delete(name, key, 1)
                self.insert(name, range(key, key + DOCUMENT_CHUNKS))
            yield self.search(name, words, PAUSE_S)


def create_store(server: Elanus, corpus: Corpus, large_rows: int) -> None:
    """Create the collections, and their sealed segments."""
    client, workload = server.client, Workload(corpus, [server])
    schema = client.create_schema().add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("text", DataType.VARCHAR, max_length=65535, enable_analyzer=True)
    schema.add_field("sparse", DataType.SPARSE_FLOAT_VECTOR)
    schema.add_function(Function("bm25", FunctionType.BM25, ["text"], ["sparse"]))
    indexes = client.prepare_index_params("sparse", index_type="AUTOINDEX", metric_type="BM25")
    for name in SENTENCES:
        client.create_collection(name, schema=schema, index_params=indexes)
    second_keys = range(SEALED_ROWS, SEALED_ROWS + SECOND_ROWS)
    for name, keys in (("large", range(large_rows)), ("chunks", range(SEALED_ROWS)), ("chunks", second_keys)):
        workload.fill(name, keys)
        client.flush(name)
        while client.describe_index(name, "sparse")["pending_index_rows"]:
            time.sleep(1)


def report(label: str, samples: Iterable[np.ndarray], goal: float) -> bool:
    """Print the means of the round with the median ratio, and return whether it meets the goal."""
    rounds = [part.mean(axis=0) for part in np.array_split(np.array(list(samples)), 7)]
    earlier_ms, current_ms = sorted(rounds, key=lambda means: means[1] / means[0])[len(rounds) // 2]
    print_row(label, f"{earlier_ms:.2f}", f"{current_ms:.2f}", f"{current_ms / earlier_ms:.2f}", goal)
    return bool(current_ms <= goal * earlier_ms)


def measure(workload: Workload, large_rows: int) -> Iterator[bool]:
    """Print the rows of the table, and yield whether each meets its goal."""

    def at_rest(label: str, name: str) -> Iterator[bool]:
        workload.warm_up(name)
        for count in (4, 25):
            samples = (workload.search(name, words) for words in workload.draw_queries(count))
            yield report(f"{label}, {count} words", samples, REST_GOAL)

    def under_writes(label: str, name: str, first_key: int, goal: float) -> Iterator[bool]:
        for count, key in ((4, first_key), (25, first_key + (CALLS // 3 + 1) * DOCUMENT_CHUNKS)):
            yield report(f"{label}, {count} words", workload.search_under_writes(name, key, count), goal)

    yield from at_rest("At rest", "chunks")
    workload.delete("large", large_rows, large_rows // 20 // DOCUMENT_CHUNKS)
    yield from at_rest(f"At rest, {large_rows:,} rows with deletes", "large")

    keys = range(SEALED_ROWS + SECOND_ROWS, SEALED_ROWS + SECOND_ROWS + GROWING_ROWS)
    workload.fill("chunks", keys[:1000])
    workload.warm_up("chunks")
    inserts = (workload.insert("chunks", range(key, key + DOCUMENT_CHUNKS)) for key in keys[1000::DOCUMENT_CHUNKS])
    yield report(f"Insert {DOCUMENT_CHUNKS} rows", inserts, REST_GOAL)
    workload.delete("chunks", keys.stop, keys.stop // 5 // DOCUMENT_CHUNKS)
    workload.warm_up("chunks")
    yield from under_writes("Under writes", "chunks", keys.stop, WRITES_GOAL)

    workload.fill("unflushed", range(UNFLUSHED_ROWS))
    yield from at_rest(f"At rest, {UNFLUSHED_ROWS:,} growing rows", "unflushed")
    yield from under_writes(f"Under writes, {UNFLUSHED_ROWS:,} growing rows", "unflushed", UNFLUSHED_ROWS, REST_GOAL)


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--commit", default=COMMIT_0_5)
    parser.add_argument("--large-rows", type=int, default=2_000_000)
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    parser.add_argument("--store", type=Path, help="keep the filled store here, for the next run")
    options = parser.parse_args()
    corpus = Corpus(options.data, 0)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="bench-bm25-")))
        earlier = f"PYTHONPATH={previous_release(directory / 'source', commit=options.commit).parent}"
        store = (options.store or directory / "store").resolve()
        if not store.exists():
            unsplit = f"ELANUS_SEGMENT_FLUSH_BYTES_MAX={1 << 30}"
            with serve(store, "8G", ["env", earlier, unsplit, *STILL, *ELANUS]) as server:
                create_store(server, corpus, options.large_rows)
        servers = []
        for name, variables in (("earlier", [earlier]), ("current", [])):
            shutil.copytree(store, directory / name)
            servers.append(stack.enter_context(serve(directory / name, "8G", ["env", *variables, *STILL, *ELANUS])))
        print_table(["Server's CPU ms", options.commit, "This code", "Ratio", "Goal"])
        are_met = list(measure(Workload(corpus, servers), options.large_rows))
    return 0 if all(are_met) else GOAL_MISSED


if __name__ == "__main__":
    sys.exit(main())
