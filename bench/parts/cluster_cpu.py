"""The CPU time that a small read by pymilvus costs each role of a cluster, compared with a standalone server.

  python -m bench.parts.cluster_cpu [--rounds N] [--callers 1,8] [CALL...]

The cluster has one process per role, on etcd and MinIO. Both hold the same rows in one shard, indexed by HNSW, and are
called in alternating rounds, because a machine's speed drifts. No query vector or key repeats within a round. *All*
includes the coordinator and the data node.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import count, product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import numpy as np
from pymilvus import MilvusClient

from bench.parts.availability import Cluster
from bench.parts.search_cpu import PLAIN_DIM
from bench.support.environment import compile_kernel
from bench.support.raw_calls import DIM, NAME, ROWS, fill, start
from bench.support.results import print_row, print_table

ROLES: Final = ("proxy", "streaming", "query", "coordinator", "data")
ROUND_CALLS: Final = 400
FIELDS: Final = ["source", "title"]
SETTLE_S: Final = 3.0

Read = Callable[[MilvusClient, list[float], int], object]
"""Makes one call with a query vector and a number that no other call has."""
CALLS: Final[dict[str, Read]] = {
    "search": lambda client, vector, _: client.search(NAME, [vector], limit=10),
    "fields": lambda client, vector, _: client.search(NAME, [vector], limit=10, output_fields=FIELDS),
    "filtered": lambda client, vector, _: client.search(NAME, [vector], "source == 1", limit=10),
    "literals": lambda client, vector, number: client.search(NAME, [vector], f"id != {number}", limit=10),
    "strong": lambda client, vector, _: client.search(NAME, [vector], limit=10, consistency_level="Strong"),
    "get": lambda client, _, number: client.get(NAME, [7 * number % ROWS], output_fields=FIELDS),
}


def embeddings(row_count: int, seed: int) -> np.ndarray:
    """Return vectors of one distribution."""
    basis = np.random.default_rng(5).standard_normal((PLAIN_DIM, DIM))
    return (np.random.default_rng(seed).standard_normal((row_count, PLAIN_DIM)) @ basis).astype(np.float32)


def cpu_s(pid: int) -> float:
    """Return a process's CPU time from its POSIX clock, which unlike /proc/PID/stat is not rounded to ticks."""
    return time.clock_gettime(~pid << 3 | 2)


class Deployment:
    """A server or a cluster, and the processes whose CPU time is counted."""

    def __init__(self, port: int, pids: Sequence[int], stack: ExitStack) -> None:
        fill(port, embeddings(ROWS, 0))
        self._client = stack.enter_context(closing(MilvusClient(f"http://127.0.0.1:{port}")))
        self._pids = pids
        self._queries: list[list[float]] = embeddings(ROUND_CALLS, 1).tolist()
        self._numbers = count()

    def measure(self, read: Read, callers: int) -> np.ndarray:
        """Run one round, and return each process's CPU microseconds per call."""

        def call_all(first: int) -> None:
            for vector in self._queries[first::callers]:
                assert read(self._client, vector, next(self._numbers))

        before = np.array(list(map(cpu_s, self._pids)))
        with ThreadPoolExecutor(callers) as pool:
            list(pool.map(call_all, range(callers)))
        return np.asarray(1e6 * (np.array(list(map(cpu_s, self._pids))) - before) / ROUND_CALLS)


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(prog="python -m bench.parts.cluster_cpu")
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--callers", default="1,8", help="numbers of concurrent callers, separated by commas")
    parser.add_argument("calls", nargs="*", default=list(CALLS), metavar="CALL", help=f"any of: {', '.join(CALLS)}")
    options = parser.parse_args()
    if not set(options.calls) <= set(CALLS):
        parser.error(f"a call is one of: {', '.join(CALLS)}")
    compile_kernel()
    with ExitStack() as stack:
        server, port = start(stack, None)
        alone = Deployment(port, [server.pid], stack)
        cluster = Cluster(Path(stack.enter_context(TemporaryDirectory(prefix="elanus-cpu-"))), stack)
        processes = {role: cluster.add(role) for role in ("streaming", "query", "data", "coordinator", "proxy")}
        pids = [process.pid for role in ROLES if (process := processes[role].process) is not None]
        together = Deployment(int(processes["proxy"].address.rpartition(":")[2]), pids, stack)
        time.sleep(SETTLE_S)
        print_table(["CPU µs per call", "Callers", "Standalone", *ROLES[:3], "All", "Ratio (quartiles)"])
        for name, callers in product(options.calls, map(int, options.callers.split(","))):
            rounds = [
                np.concatenate([one.measure(CALLS[name], callers) for one in (alone, together)])
                for _ in range(1 + options.rounds)
            ]
            costs = np.array(rounds[1:])  # (rounds, 1 + roles); the first round warms up
            totals = costs[:, 1:].sum(axis=1)
            low, ratio, high = np.percentile(totals / costs[:, 0], (25, 50, 75))
            cells = (f"{one:,.0f}" for one in (*np.median(costs[:, :4], axis=0), np.median(totals)))
            print_row(name, callers, *cells, f"{ratio:.2f} ({low:.2f} to {high:.2f})")
    return 0


if __name__ == "__main__":
    sys.exit(main())
