"""How throughput grows with a cluster's nodes: `make bench PART=replicas` (Linux, as root; needs etcd and MinIO).

One cluster has one proxy, streaming node and query node, and another has four of each, with as many replicas. They
take turns, so that a slowdown of the machine affects both. As in `processes`, each node is limited to a tenth of a
core, so that a small machine imitates several. Searches read one shard, and inserts go to a collection with a shard for
each of the four streaming nodes. The exit code is 3 if a goal is missed.
"""

from __future__ import annotations

import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import numpy as np
from pymilvus import MilvusClient

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.documents.calls import CONTENT, Draw
from bench.documents.corpus import Corpus
from bench.documents.server import CHUNKS, fill_chunks
from bench.parts.availability import Cluster
from bench.parts.cluster_cpu import cpu_s
from bench.parts.processes import CONNECTIONS, SHARE, calls_per_s, held
from bench.parts.search_cpu import plain_vectors
from bench.support.environment import compile_kernel
from bench.support.raw_calls import INSERTED, NAME, Call, fill, insert_call, rows_of, search_call, varied
from bench.support.results import GOAL_MISSED, print_row, print_table

ROLES: Final = ("streaming", "query", "proxy")
COUNT: Final = 4
ROUNDS: Final = 5
RATIO_MIN: Final = 3.4
CHUNK_ROWS: Final = 20_000
INSERT_ROWS: Final = 20
BALANCE_S_MAX: Final = 120.0


def ports_of(cluster: Cluster) -> list[int]:
    """Return the proxies' ports."""
    return [int(proxy.address.rpartition(":")[2]) for proxy in cluster.of("proxy")]


def measure(cluster: Cluster, call: Call) -> list[float]:
    """Return the calls per second through all proxies while every node is limited, and each role's CPU µs per call."""

    def read_cpu_s() -> np.ndarray:
        return np.array([sum(cpu_s(node.process.pid) for node in cluster.of(role)) for role in ROLES])

    with ExitStack() as groups:
        for node in (one for role in ROLES for one in cluster.of(role)):
            assert node.process is not None
            groups.enter_context(held(f"elanus-bench-{node.name}", node.process.pid, SHARE))
        begun_s, before = time.monotonic(), read_cpu_s()
        rate = calls_per_s(ports_of(cluster) * CONNECTIONS, call)
        return [rate, *(1e6 * (read_cpu_s() - before) / (time.monotonic() - begun_s) / rate)]


def wait_balanced(cluster: Cluster, collection_id: int, insert: Call) -> None:
    """Insert until every streaming node owns one of the collection's shards. Raises TimeoutError."""
    end_s, count = time.monotonic() + BALANCE_S_MAX, len(cluster.of("streaming"))
    while len({one["owner"] for one in cluster.status()["shards"] if f"_{collection_id}v" in one["vchannel"]}) < count:
        if time.monotonic() > end_s:
            raise TimeoutError("the shards do not spread over the streaming nodes")
        calls_per_s(ports_of(cluster), insert)


def calls_of(client: MilvusClient, port: int, vectors: np.ndarray) -> dict[str, Call]:
    """Give the collection for inserts its shards, and return the calls to measure."""
    client.drop_collection(INSERTED)
    fields = client.describe_collection(NAME)["fields"]
    schema = MilvusClient.create_schema()
    for field in fields:
        schema.add_field(field["name"], field["type"], is_primary=field.get("is_primary", False), **field["params"])
    client.create_collection(INSERTED, schema=schema, num_shards=COUNT)
    starts = range(0, 100 * INSERT_ROWS, INSERT_ROWS)
    return {
        "searches": varied([search_call(vector[None], 10) for vector in vectors[:1000]]),
        "single inserts": varied([insert_call(port, rows_of(vectors, key, key + 1)) for key in range(100)]),
        f"inserts of {INSERT_ROWS} rows": varied(
            [insert_call(port, rows_of(vectors, start, start + INSERT_ROWS)) for start in starts]
        ),
    }


def draw_tenant_searches(corpus: Corpus) -> Call:
    """Return the documents' filtered search, with another tenant and vector in each request."""
    draw = Draw(corpus, "replicas")
    searches = []
    for _ in range(1000):
        vectors = np.array([corpus.draw_vector(draw.rng)], np.float32)
        searches.append(search_call(vectors, 10, CHUNKS, expr=f'tenant == "{draw.tenant()}"', output_fields=CONTENT))
    return varied(searches)


def start_cluster(count: int, corpus: Corpus, stack: ExitStack) -> tuple[Cluster, dict[str, Call]]:
    """Start and fill a cluster with `count` nodes of each role. Return it and the calls to measure."""
    cluster = Cluster(Path(stack.enter_context(TemporaryDirectory(prefix="elanus-replicas-"))), stack)
    for role in ("data", "coordinator", *(count * ROLES)):
        cluster.add(role)
    port, vectors = ports_of(cluster)[0], plain_vectors()
    fill(port, vectors)
    with closing(MilvusClient(f"http://127.0.0.1:{port}")) as client:
        fill_chunks(client, corpus)
        for name in (NAME, CHUNKS):
            client.release_collection(name)
            client.load_collection(name, replica_number=count)
        calls = {"tenant searches": draw_tenant_searches(corpus), **calls_of(client, port, vectors)}
        wait_balanced(cluster, client.describe_collection(INSERTED)["collection_id"], calls["single inserts"])
    return cluster, calls


def main() -> int:
    """Measure and print."""
    compile_kernel()
    corpus = Corpus(FULL_DATA if FULL_DATA.exists() else SAMPLE, CHUNK_ROWS)
    ratios = {}
    with ExitStack() as stack:
        clusters = [start_cluster(count, corpus, stack) for count in (1, COUNT)]
        costs = (f"{role}, CPU µs each" for role in ROLES)
        print_table([f"1 → {COUNT} of each role", "Per second", *costs, "Ratio (range)"])
        for name in clusters[0][1]:
            # (rounds, clusters, 1 + roles)
            rounds = np.array([[measure(cluster, calls[name]) for cluster, calls in clusters] for _ in range(ROUNDS)])
            low, ratios[name], high = np.percentile(rounds[:, 1, 0] / rounds[:, 0, 0], (0, 50, 100))
            cells = map("{:,.0f} → {:,.0f}".format, *np.median(rounds, axis=0))
            print_row(name, *cells, f"{ratios[name]:.2f} ({low:.2f} to {high:.2f})")
    return GOAL_MISSED if min(ratios["tenant searches"], ratios["single inserts"]) < RATIO_MIN else 0


if __name__ == "__main__":
    sys.exit(main())
