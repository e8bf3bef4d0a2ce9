"""The server's cost of a plain search, compared with another commit's.

  python -m bench.parts.search_cpu --beside DIRECTORY

DIRECTORY is the other commit's `src`. Both servers run at once and are searched in alternating rounds, because a
machine's speed drifts. The median and quartiles of the rounds' ratios are reported after a minute and a half.
`--transport grpc` and `--access` apply to this commit's server. With `--access` alone, the other server is this
commit's without access control.
"""

from __future__ import annotations

import argparse
import gc
import threading
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import numpy as np

from bench.support.client_process import ClientProcess
from bench.support.raw_calls import DIM, ROWS, Call, fill, search_call, sender, start
from bench.support.server_process import Server

ROUNDS: Final = 20
ROUND_S: Final = 0.7
CALLERS: Final = (1, 16)
PLAIN_DIM: Final = 12
"""The vectors' intrinsic dimensionality. It is low, as for embeddings, so that the request path dominates."""


def searched(port: int, call: Call, callers: int, span_s: float) -> list[float]:
    """Return the latencies in seconds of concurrent callers, each with its own connection."""
    gc.freeze()
    gc.disable()
    found: list[float] = []

    def ask() -> None:
        channel, send = sender(port, call)
        with channel:
            send(0)
            ready.wait()
            while (began_s := time.perf_counter()) < end_s[0]:
                send(0)
                found.append(time.perf_counter() - began_s)

    end_s = [0.0]
    ready = threading.Barrier(callers, lambda: end_s.__setitem__(0, time.perf_counter() + span_s))
    threads = [threading.Thread(target=ask) for _ in range(callers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return found


def measured(client: ClientProcess, server: Server, port: int, call: Call, callers: int) -> tuple[float, float, float]:
    """Run one round. Return the server's CPU ms per search, the median latency in ms, and searches per second."""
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
    options = parser.parse_args()
    if options.beside is None and not options.access:
        parser.error("--beside or --access says what to compare with")
    chance = np.random.default_rng(5)
    vectors = (chance.standard_normal((ROWS, PLAIN_DIM)) @ chance.standard_normal((PLAIN_DIM, DIM))).astype(np.float32)
    call = search_call(vectors[:1], 10)
    with ExitStack() as stack:
        flags = ("--set", f"server.transport={options.transport}", *(("--access",) if options.access else ()))
        servers = [start(stack, None, *flags), start(stack, options.beside)]
        for _, port in servers:
            fill(port, vectors)
        client = stack.enter_context(ClientProcess())
        print(f"{'':28}{'now':>8}{'before':>8}   ratio (quartiles)", flush=True)
        for callers in CALLERS:
            rounds = [[measured(client, *one, call, callers) for one in servers] for _ in range(ROUNDS)]
            now, before = np.array(rounds).transpose(1, 2, 0)
            for place, name in enumerate(("server CPU, ms a search", "median, ms", "searches a second")):
                low, middle, high = np.percentile(now[place] / before[place], (25, 50, 75))
                shown = f"{np.median(now[place]):8.2f}{np.median(before[place]):8.2f}"
                print(f"{callers:2} × {name:23}{shown}   {middle:.2f} ({low:.2f} to {high:.2f})", flush=True)


if __name__ == "__main__":
    main()
