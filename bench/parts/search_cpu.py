"""The server's cost of small requests as pymilvus sends them, compared with another commit's.

  python -m bench.parts.search_cpu --beside DIRECTORY [CALL...]

DIRECTORY is the other commit's `src`. Both servers run at once and are called in alternating rounds, because a
machine's speed drifts. The median and quartiles of the rounds' ratios are reported after half a minute for each call
and number of callers. `--transport grpc` and `--access` apply to this commit's server. With `--access` alone, the other
server is this commit's without access control.
"""

from __future__ import annotations

import argparse
import gc
import random
import threading
import time
from contextlib import ExitStack
from itertools import count, product
from pathlib import Path
from typing import Any, Final

import numpy as np

from bench.support.client_process import ClientProcess
from bench.support.raw_calls import (
    DIM,
    ROWS,
    Call,
    fill,
    insert_call,
    query_call,
    rows_of,
    search_call,
    sender,
    start,
    varied,
)
from bench.support.server_process import Server

ROUNDS: Final = 20
ROUND_S: Final = 0.7
CALLS: Final = ("search", "filtered", "fields", "strong", "get", "query", "insert", "bulk")
FIELDS: Final = ("id", "source", "title")
KEYS: Final = 2000
"""Distinct keys to get: more than a cache of filter texts holds."""
SUCCESS: Final = b"\n\0"
"""The empty `Status` with which a successful response begins."""
PLAIN_DIM: Final = 12
"""The vectors' intrinsic dimensionality. It is low, as for embeddings, so that the request path dominates."""


def plain_vectors() -> np.ndarray:
    """Return the collection's vectors."""
    rng = np.random.default_rng(5)
    return (rng.standard_normal((ROWS, PLAIN_DIM)) @ rng.standard_normal((PLAIN_DIM, DIM))).astype(np.float32)


def call_named(name: str, port: int, vectors: np.ndarray) -> Call:
    """Return one of `CALLS`."""
    searches: dict[str, dict[str, Any]] = {
        "search": {},
        "filtered": {"expr": "source == 1"},
        "fields": {"output_fields": list(FIELDS)},
        "strong": {"consistency_level": 0, "use_default_consistency": False},
    }
    if name in searches:
        return varied([search_call(vector[None], 10, **searches[name]) for vector in vectors[:100]])
    if name == "get":
        return varied([query_call(f"id in [{7 * number}]", FIELDS) for number in range(KEYS)])
    if name == "query":
        return query_call("source == 1", FIELDS, limit=10)
    return insert_call(port, rows_of(vectors, 0, 1 if name == "insert" else 1000))


def searched(port: int, call: Call, callers: int, span_s: float) -> list[float]:
    """Return the latencies in seconds of concurrent callers, each with its own connection."""
    gc.freeze()
    gc.disable()
    found: list[float] = []
    numbers = count(random.randrange(KEYS))

    def request() -> None:
        channel, send = sender(port, call)
        with channel:
            assert send(0).startswith(SUCCESS)
            ready.wait()
            while (began_s := time.perf_counter()) < end_s[0]:
                send(next(numbers))
                found.append(time.perf_counter() - began_s)

    end_s = [0.0]
    ready = threading.Barrier(callers, lambda: end_s.__setitem__(0, time.perf_counter() + span_s))
    threads = [threading.Thread(target=request) for _ in range(callers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return found


def measured(client: ClientProcess, server: Server, port: int, call: Call, callers: int) -> tuple[float, float, float]:
    """Run one round. Return the server's CPU ms per call, the median latency in ms, and calls per second."""
    before_s = server.cpu_s()
    waits_s = client.run(server, searched, port, call, callers, ROUND_S)
    cpu_ms = 1000 * (server.cpu_s() - before_s) / len(waits_s)
    return cpu_ms, 1000 * float(np.median(waits_s)), len(waits_s) / ROUND_S


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(prog="python -m bench.parts.search_cpu")
    parser.add_argument("--beside", type=Path, help="the `src` directory of another commit")
    parser.add_argument("--transport", default="http", help="http or grpc")
    parser.add_argument("--access", action="store_true", help="with access control")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--callers", default="1,16", help="numbers of concurrent callers, separated by commas")
    parser.add_argument("calls", nargs="*", default=["search"], metavar="CALL", help=f"any of: {', '.join(CALLS)}")
    options = parser.parse_args()
    if options.beside is None and not options.access:
        parser.error("--beside or --access says what to compare with")
    if not set(options.calls) <= set(CALLS):
        parser.error(f"a call is one of: {', '.join(CALLS)}")
    vectors = plain_vectors()
    with ExitStack() as stack:
        flags = ("--set", f"server.transport={options.transport}", *(("--access",) if options.access else ()))
        servers = [start(stack, None, *flags), start(stack, options.beside)]
        for _, port in servers:
            fill(port, vectors)
        client = stack.enter_context(ClientProcess())
        print(f"{'':35}{'now':>8}{'before':>8}   ratio (quartiles)", flush=True)
        for kind, callers in product(options.calls, map(int, options.callers.split(","))):
            call = call_named(kind, servers[0][1], vectors)
            rounds = [[measured(client, *one, call, callers) for one in servers] for _ in range(options.rounds)]
            now, before = np.array(rounds).transpose(1, 2, 0)
            for position, name in enumerate(("server CPU, ms a call", "median, ms", "calls a second")):
                low, middle, high = np.percentile(now[position] / before[position], (25, 50, 75))
                shown = f"{np.median(now[position]):8.2f}{np.median(before[position]):8.2f}"
                print(f"{callers:2} × {kind:9}{name:21}{shown}   {middle:.2f} ({low:.2f} to {high:.2f})", flush=True)


if __name__ == "__main__":
    main()
