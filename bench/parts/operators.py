"""The CPU time of ordinary calls, beside the previous release and DuckDB: `make bench PART=operators`.

Both releases serve the same stored rows, and take turns with DuckDB, which has one thread. Each figure is the median of
calls with new values, after a first one. DuckDB is also the oracle: a result that differs from its own fails the run.
For a filtered search, it only counts the rows that pass.
"""

from __future__ import annotations

import argparse
import math
import re
import shutil
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import duckdb
import numpy as np
import psutil  # type: ignore[import-untyped]
from tests.support.releases import PACKAGE, previous_release

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.documents.server import Elanus
from bench.operators.calls import CALLS, Call, Draw, Rows
from bench.operators.catalogue import NAME, TIMEOUT_S, build_catalogue, fill
from bench.parts.small_reads import serve
from bench.support.environment import compile_kernel
from bench.support.results import print_row, print_table

WORDS: Final = ("serve", "--data", "store", "--metrics-port", "-1")
SETTINGS: Final = ("monitoring.slow_query_s=-1", "monitoring.recall_sample_ratio=0")
PAUSE_S: Final = 0.2
IDLE_MS_MAX: Final = 10.0
"""An idle server uses less CPU time in such a pause."""
CALLS_MIN: Final = 3
CALLS_MAX: Final = 25
BUDGET_MS: Final = 600.0
"""A call is repeated until all sides together have spent this long on it."""


def wait_for_kernels(server: Elanus) -> None:
    """Wait until no kernel that a call has requested is being compiled or loaded."""
    while True:
        before_ms = server.read_cpu_ms()
        time.sleep(PAUSE_S)
        if server.read_cpu_ms() - before_ms < IDLE_MS_MAX and not psutil.Process(server.process.pid).children():
            return


def time_server_ms(server: Elanus, call: Call) -> float:
    before_ms = server.read_cpu_ms()
    call.run(server.client)
    return server.read_cpu_ms() - before_ms


def time_duckdb_ms(peer: Any, call: Call) -> float:
    if not call.sql:
        return 0.0
    before_s = time.process_time()
    peer.execute(call.sql).fetchall()
    return 1000 * (time.process_time() - before_s)


def are_equal(rows: Rows, expected: Rows) -> bool:
    """Compare two results. Sums of floats depend on their order."""
    return len(rows) == len(expected) and all(
        math.isclose(value, other) if isinstance(value, float) else value == other
        for value, other in zip(chain(*rows), chain(*expected), strict=True)
    )


def measure(name: str, draw_call: Callable[[], Call], servers: Sequence[Elanus], peer: Any) -> None:
    """Check and print one call. The last of the `servers` is this release."""
    first = draw_call()
    for server in servers:
        first.run(server.client)
        wait_for_kernels(server)
    if first.sql and first.read and not are_equal(first.read(servers[-1].client), peer.execute(first.sql).fetchall()):
        raise SystemExit(f"{name}: the result differs from DuckDB's of `{first.sql}`")
    times_ms: list[list[float]] = []
    while len(times_ms) < CALLS_MIN or (len(times_ms) < CALLS_MAX and np.sum(times_ms) < BUDGET_MS):
        call = draw_call()
        times_ms.append([*(time_server_ms(server, call) for server in servers), time_duckdb_ms(peer, call)])
    previous_ms, this_ms, peer_ms = np.median(times_ms, axis=0)
    beside = (f"{peer_ms:.1f}", f"{this_ms / peer_ms:.1f}") if first.sql else ("", "")
    print_row(name, f"{this_ms:.1f}", f"{previous_ms:.1f}", f"{this_ms / previous_ms:.2f}", *beside)


def report(row_count: int, previous: Path, directory: Path, options: argparse.Namespace) -> None:
    """Print the table of one size. The previous release writes the store, and this one adds its own indexes."""
    table = build_catalogue(options.data, row_count)
    sides = {previous: directory / f"previous-{row_count}", PACKAGE: directory / f"this-{row_count}"}
    if not sides[PACKAGE].exists():
        with serve(previous, sides[previous], WORDS, SETTINGS) as server:
            fill(server.client, table, options.index)
            server.wait_until_idle()
        shutil.copytree(sides[previous], sides[PACKAGE])
    peer = duckdb.connect(config={"threads": 1, "autoinstall_known_extensions": False})
    peer.register("catalogue", table)
    peer.execute("set timezone = 'UTC'; create table items as from catalogue order by id")
    draw = Draw(table)
    with ExitStack() as stack:
        servers = [stack.enter_context(serve(*side, WORDS, SETTINGS)) for side in sides.items()]
        for server in servers:
            server.client.load_collection(NAME, timeout=TIMEOUT_S)
            server.wait_until_idle()
        print_table([f"{row_count:,} rows, CPU ms", "Elanus", "Previous release", "Ratio", "DuckDB", "Over DuckDB"])
        for name, draw_call in CALLS.items():
            if re.search(options.only, name):
                measure(name, partial(draw_call, draw), servers, peer)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, nargs="+", default=[50_000, 500_000])
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    parser.add_argument("--index", default="AUTOINDEX", help="the vector index; FLAT spares most of the build")
    parser.add_argument("--only", default="", help="a regular expression for the names of the calls")
    parser.add_argument("--keep", type=Path, help="keep the stores in this directory, and reuse them")
    options = parser.parse_args()
    compile_kernel()
    with TemporaryDirectory(prefix="elanus-operators-") as temporary:
        previous = previous_release(Path(temporary, "src"))
        for row_count in options.rows:
            report(row_count, previous, options.keep or Path(temporary), options)


if __name__ == "__main__":
    main()
