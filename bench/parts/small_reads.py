"""The server's CPU time for small requests with new values, over that of the previous release.

  python -m bench.parts.small_reads [--rows 105000] [--calls 60] [--only documents,layouts,cluster] [--keep DIR]

Both releases hold the same rows, and take turns call by call, with a pause before each. `documents` has the rows of
the part of that name. The cluster needs `etcd` on the PATH.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import chain, count, islice
from pathlib import Path
from statistics import geometric_mean
from tempfile import TemporaryDirectory
from typing import Any, Final

import numpy as np
import psutil  # type: ignore[import-untyped]
from pymilvus import DataType, MilvusClient
from tests.support.releases import PACKAGE, previous_release

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.documents.corpus import Corpus
from bench.documents.server import CHUNKS, Elanus
from bench.parts.cluster_cpu import cpu_s, embeddings
from bench.support.environment import compile_kernel
from bench.support.raw_calls import DIM
from bench.support.results import print_row, print_table
from bench.support.server_process import Launch, free_ports
from bench.systems.client import first_answer
from bench.systems.milvus import Milvus

type Call = Callable[[Any, int], object]
"""Makes the request with this number through a client."""

CONTENT: Final = ["text", "metadata"]
WARM_CALLS: Final = 15
SETTINGS: Final = ("compaction.enabled=false", "monitoring.slow_query_s=-1", "monitoring.recall_sample_ratio=0")
STANDALONE: Final = ("serve", "--data", "store", "--metrics-port", "-1", "--memory", "4G")
CLUSTER: Final = ("up", "--coordinators", "1", "--streaming", "1", "--query", "1")
NUMBERS: Final = count(1)


@contextmanager
def serve(
    package: Path, directory: Path, words: Sequence[str] = STANDALONE, settings: Sequence[str] = SETTINGS
) -> Iterator[Elanus]:
    """Run the source in `package`."""
    (port,) = free_ports(1)
    directory.mkdir(parents=True, exist_ok=True)
    command = (sys.executable, "-m", "elanus", *words, "--port", str(port), "--processes", "1")
    command += tuple(f"--set={one}" for one in settings)
    with Launch(command, port, directory, {"PYTHONPATH": str(package.parent)}).start() as process:
        first_answer(Milvus(port), 120)
        with closing(MilvusClient(f"http://127.0.0.1:{port}")) as client:
            yield Elanus(process, port, client)


def measure(turns: Sequence[tuple[Elanus, Call, Call | None]], call_count: int) -> list[float]:
    """Return the median CPU microseconds of each server's call in all its processes. A second call precedes it."""
    pids = [[one.pid for one in psutil.Process(server.process.pid).children(True)] for server, *_ in turns]
    costs_us = []
    for number in islice(NUMBERS, WARM_CALLS + call_count):
        for (server, call, prepare), children in zip(turns, pids, strict=True):
            if prepare is not None:
                prepare(server.client, number)
            before_us = 1000 * server.read_cpu_ms() + 1e6 * sum(map(cpu_s, children))
            call(server.client, number)
            costs_us.append(1000 * server.read_cpu_ms() + 1e6 * sum(map(cpu_s, children)) - before_us)
    return list(np.median(np.reshape(costs_us, (-1, len(turns)))[WARM_CALLS:], axis=0))


def compare(name: str, servers: Sequence[Elanus], call_count: int, call: Call, prepare: Call | None = None) -> float:
    """Print and return this release's cost over the previous one's."""
    previous_us, this_us = measure([(server, call, prepare) for server in servers], call_count)
    print_row(name, f"{previous_us:.0f}", f"{this_us:.0f}", f"{this_us / previous_us:.2f}")
    return this_us / previous_us


class Documents:
    """The requests of RAG applications. Tenants are drawn by size, and trailing spaces make each filter new."""

    def __init__(self, corpus: Corpus) -> None:
        self._corpus = corpus
        self._rows = list(chain.from_iterable(map(corpus.build_document, range(20))))

    def _tenant(self, number: int) -> str:
        return json.dumps(self._corpus.tenants[7919 * number % self._corpus.document_count]) + " " * (number % 251)

    def _keys(self, number: int, key_count: int) -> list[str]:
        return [
            self._corpus.keys[row]
            for row in np.random.default_rng(number).integers(self._corpus.row_count, size=key_count)
        ]

    def _row(self, number: int, key: str) -> dict[str, Any]:
        row = self._rows[number % len(self._rows)]
        vector = self._corpus.draw_vector(np.random.default_rng([1, number]))
        return {**row, "id": key, "vector": vector, "metadata": {**row["metadata"], "doc_id": key}}

    def search(self, condition: Callable[[int], str], fields: list[str] = CONTENT) -> Call:
        def call(client: Any, number: int) -> object:
            vector = self._corpus.draw_vector(np.random.default_rng(number))
            return client.search(CHUNKS, [vector], condition(number), 10, fields, anns_field="vector")

        return call

    def insert(self, client: Any, number: int, row_count: int = 1) -> None:
        client.insert(CHUNKS, [self._row(number + row, f"{number}-{row}") for row in range(row_count)])

    def upsert(self, client: Any, number: int) -> None:
        client.upsert(CHUNKS, [self._row(number, *self._keys(number, 1))])

    def list_reads(self) -> dict[str, Call]:
        def bm25(client: Any, number: int) -> object:
            words = self._corpus.draw_words(np.random.default_rng(number), 4)
            return client.search(CHUNKS, [words], "", 10, CONTENT, anns_field="sparse")

        return {
            "top 10": self.search(lambda n: ""),
            "tenant ==": self.search(lambda n: f"tenant == {self._tenant(n)}"),
            "the same tenant": self.search(lambda n: f"tenant == {self._tenant(1)}"),
            "mem0, *": self.search(lambda n: f'metadata["user_id"] == {self._tenant(n)}', ["*"]),
            "id in 10": self.search(lambda n: f"id in {json.dumps(self._keys(n, 10))}"),
            "get 20, *": lambda client, n: client.get(CHUNKS, self._keys(n, 20), ["*"]),
            "JSON key": lambda client, n: client.query(
                CHUNKS, f'metadata["doc_id"] == "{self._keys(n, 1)[0]}"', ["id"]
            ),
            "count tenant": lambda client, n: client.query(CHUNKS, f"tenant == {self._tenant(n)}", ["count(*)"]),
            "BM25, 4 words": bm25,
        }


def measure_documents(packages: Sequence[Path], directory: Path, options: argparse.Namespace) -> None:
    corpus, filled = Corpus(options.data, options.rows), Path(options.keep or directory) / f"documents-{options.rows}"
    if not filled.exists():
        with serve(packages[0], filled, settings=()) as server:
            server.fill_chunks(corpus)
    documents, call_count = Documents(corpus), options.calls
    reads = documents.list_reads()
    with ExitStack() as stack:
        copies = [shutil.copytree(filled, directory / f"documents-copy-{number}") for number in range(2)]
        servers = [stack.enter_context(serve(*pair)) for pair in zip(packages, copies, strict=True)]
        for server in servers:  # Touch most pages and load the kernels, as an hour of traffic would.
            server.client.load_collection(CHUNKS)
            reads["BM25, 4 words"](server.client, 0)
            for number in range(15):
                vector = corpus.draw_vector(np.random.default_rng(number))
                server.client.search(CHUNKS, [vector], limit=1000, output_fields=CONTENT, anns_field="vector")
            server.wait_until_idle()
        for growing_count in (0, 200):
            print_table([f"CPU µs with {growing_count} growing rows", "Previous", "This", "Ratio"])
            for server in servers if growing_count else ():
                documents.insert(server.client, 0, growing_count)
            ratios = [compare(name, servers, call_count, call) for name, call in reads.items()]
            if growing_count:
                ratios.append(compare("insert 1", servers, call_count, documents.insert))
                ratios.append(compare("mem0 after an insert", servers, call_count, reads["mem0, *"], documents.insert))
            print_row("geometric mean", "", "", f"{geometric_mean(ratios):.2f}")
    print_table(["A search after an upsert, over one at rest", "Previous", "This"])
    ratios_by_count: dict[int, list[str]] = {0: [], 5000: []}
    for package in packages:
        with ExitStack() as stack:
            work = Path(stack.enter_context(TemporaryDirectory(dir=directory)))
            live, rest = (stack.enter_context(serve(package, shutil.copytree(filled, work / one))) for one in "ab")
            for row_count, cells in ratios_by_count.items():
                for _ in range(row_count // 1000):
                    documents.insert(live.client, next(NUMBERS), 1000)
                turns = [(live, reads["top 10"], documents.upsert), (rest, reads["top 10"], None)]
                measure(turns, 1)
                live.wait_until_idle()
                live_us, rest_us = measure(turns, call_count)
                cells.append(f"{live_us / rest_us:.2f}")
    for row_count, cells in ratios_by_count.items():
        print_row(f"{row_count} more unflushed rows", *cells)


def fill_plain(server: Elanus, name: str, segment_count: int, row_count: int, partition_count: int = 0) -> None:
    """Store rows of 100 tenants, and flush them in this many parts."""
    client = server.client
    schema = client.create_schema().add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=DIM)
    schema.add_field("tenant", DataType.INT64, is_partition_key=bool(partition_count))
    indexes = client.prepare_index_params("vector", index_type="AUTOINDEX", metric_type="COSINE")
    client.create_collection(
        name, schema=schema, index_params=indexes, **({"num_partitions": partition_count} if partition_count else {})
    )
    vectors = embeddings(row_count, 0)
    for keys in np.array_split(np.arange(row_count), segment_count):
        client.insert(name, [{"id": key, "vector": vectors[key], "tenant": 37 * key % 10_007} for key in keys.tolist()])
        client.flush(name)
    while client.describe_index(name, "vector")["pending_index_rows"]:
        time.sleep(1)
    search_plain(name, is_filtered=False)(client, 0)
    server.wait_until_idle()


def search_plain(name: str, *, is_filtered: bool = True) -> Call:
    """Return a search, with a new filter that 1 % of the rows pass or with none."""

    def call(client: Any, number: int) -> object:
        condition = f"{number} <= tenant < {number + 100}" if is_filtered else ""
        return client.search(name, embeddings(1, number).tolist(), condition, 10, ["tenant"])

    return call


def measure_layouts(packages: Sequence[Path], directory: Path, options: argparse.Namespace) -> None:
    with ExitStack() as stack:
        servers = [stack.enter_context(serve(one, directory / f"layouts-{n}")) for n, one in enumerate(packages)]
        for server in servers:
            fill_plain(server, "segments", 64, 64 * 1100)
            fill_plain(server, "partitions", 1, 10_000, 64)
            fill_plain(server, "one", 1, 10_000)
        print_table(["CPU µs", "Previous", "This", "Ratio"])
        compare("a new filter over 64 segments", servers, options.calls, search_plain("segments"))
        print_table(["64 small partitions, over one", "Previous", "This"])
        for is_filtered in (False, True):
            calls = [search_plain(name, is_filtered=is_filtered) for name in ("partitions", "one")]
            costs_us = measure([(server, call, None) for server in servers for call in calls], options.calls)
            ratios = (f"{many / one:.2f}" for many, one in np.reshape(costs_us, (2, 2)))
            print_row("a new filter" if is_filtered else "no filter", *ratios)


def measure_cluster(packages: Sequence[Path], directory: Path, options: argparse.Namespace) -> None:
    with ExitStack() as stack:
        servers = [
            stack.enter_context(serve(one, directory / f"cluster-{n}", CLUSTER)) for n, one in enumerate(packages)
        ]
        for server in servers:
            fill_plain(server, "plain", 1, 20_000)
        print_table(["CPU µs of all roles", "Previous", "This", "Ratio"])
        compare("a new filter in a cluster", servers, options.calls, search_plain("plain"))


def main() -> None:
    """Measure and print."""
    sections = {"documents": measure_documents, "layouts": measure_layouts, "cluster": measure_cluster}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=105_000)
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    parser.add_argument("--calls", type=int, default=60)
    parser.add_argument("--only", default=",".join(sections))
    parser.add_argument("--keep", type=Path, help="keep the store of documents in this directory, and reuse it")
    options = parser.parse_args()
    compile_kernel()
    with TemporaryDirectory(prefix="elanus-reads-") as temporary:
        packages = previous_release(Path(temporary, "src")), PACKAGE
        for name in options.only.split(","):
            sections[name](packages, Path(temporary), options)


if __name__ == "__main__":
    main()
