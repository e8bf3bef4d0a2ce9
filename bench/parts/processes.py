"""How throughput grows with a server's processes: `make bench PART=processes` (Linux, as root).

One store is served by one to four processes, in rounds. A cgroup limits each process to the same small share of a core,
so that a small machine imitates a large one, provided that it has room for the clients too. Many connections, which
Linux distributes randomly over the processes, search continuously.

*Each adds* is the gain over one process fewer, relative to a single process. Memory is the total of all processes, with
shared pages counted once.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

import numpy as np
import psutil  # type: ignore[import-untyped]
from tests.support.launcher import ELANUS, serve_words

from bench.parts.search_cpu import SUCCESS
from bench.support.raw_calls import DIM, ROWS, Call, fill, search_call, sender
from bench.support.results import print_row, print_table
from bench.support.server_process import Server, free_ports
from bench.systems.client import first_answer
from bench.systems.milvus import Milvus

COUNTS: Final = (1, 2, 3, 4)
SHARE: Final = 0.1
"""The share of a core for each process."""
ROUNDS: Final = 3
CONNECTIONS: Final = 16
"""Connections per process."""
WARM_S: Final = 3.0
SECONDS: Final = 8.0
PERIOD_US: Final = 20_000
START_S_MAX: Final = 60.0
GROUPS: Final = Path("/sys/fs/cgroup")


def main() -> None:
    """Measure and print."""
    vectors = np.random.default_rng(7).standard_normal((ROWS, DIM), np.float32)
    call = search_call(vectors[:1], 10)
    rates: dict[int, list[float]] = {count: [] for count in COUNTS}
    memory: dict[int, list[float]] = {count: [] for count in COUNTS}
    with TemporaryDirectory(prefix="elanus-processes-") as directory:
        with served(Path(directory), 1) as (_, port):
            fill(port, vectors)
        for _ in range(ROUNDS):
            for count in COUNTS:
                with served(Path(directory), count) as (server, port), ExitStack() as groups:
                    pids, ports = serving(server, count), [port] * CONNECTIONS * count
                    # A worker loads a shard at its first read, which under the limit would outlast the measurement.
                    calls_per_s(ports, call, WARM_S)
                    for number, pid in enumerate(pids):
                        groups.enter_context(held(f"elanus-bench-{number}", pid, SHARE))
                    rates[count].append(calls_per_s(ports, call))
                    memory[count].append(server.pss_mib())
    report({count: median(found) for count, found in rates.items()}, {k: median(v) for k, v in memory.items()})


@contextmanager
def served(folder: Path, count: int) -> Iterator[tuple[Server, int]]:
    """Serve the store with `count` processes. Yield the server and its port."""
    (port,) = free_ports(1)
    words = serve_words(folder / "data", "--port", str(port), "--processes", str(count))
    with Server((*ELANUS, *words), folder / "server.log", {}, folder) as server:
        first_answer(Milvus(port), START_S_MAX)
        yield server, port


def serving(server: Server, count: int) -> list[int]:
    """Return the ids of the serving processes. With several, their parent only supervises."""
    if count == 1:
        return [server.pid]
    end_s = time.monotonic() + START_S_MAX
    while len(found := psutil.Process(server.pid).children()) < count or not all(map(listens, found)):
        if time.monotonic() > end_s:
            raise TimeoutError(f"expected {count} serving processes, found {len(found)}")
        time.sleep(0.1)
    return [one.pid for one in found]


def listens(process: psutil.Process) -> bool:
    """Return whether the process accepts connections."""
    return any(one.status == psutil.CONN_LISTEN for one in process.net_connections("tcp"))


@contextmanager
def held(name: str, pid: int, share: float) -> Iterator[None]:
    """Limit a process to this share of a core."""
    quota = str(int(share * PERIOD_US))
    if (GROUPS / "cpu").is_dir():
        group, limits = GROUPS / "cpu" / name, {"cpu.cfs_period_us": str(PERIOD_US), "cpu.cfs_quota_us": quota}
    else:
        (GROUPS / "cgroup.subtree_control").write_text("+cpu")
        group, limits = GROUPS / name, {"cpu.max": f"{quota} {PERIOD_US}"}
    group.mkdir(exist_ok=True)
    try:
        for limit, value in limits.items():
            (group / limit).write_text(value)
        (group / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        (group.parent / "cgroup.procs").write_text(str(pid))
        group.rmdir()


def calls_per_s(ports: Sequence[int], call: Call, duration_s: float = SECONDS) -> float:
    """Return the calls per second over concurrent connections, one to each of the ports."""
    counts = [0] * len(ports)
    until_s = time.monotonic() + WARM_S + duration_s

    def request(number: int) -> None:
        channel, send = sender(ports[number], call)
        while time.monotonic() < until_s:
            assert send(counts[number] + number).startswith(SUCCESS)
            counts[number] += 1
        channel.close()

    threads = [threading.Thread(target=request, args=(number,)) for number in range(len(ports))]
    for thread in threads:
        thread.start()
    time.sleep(WARM_S)
    before, begun_s = sum(counts), time.monotonic()
    time.sleep(max(0.0, until_s - time.monotonic()))
    done, seconds = sum(counts) - before, time.monotonic() - begun_s
    for thread in threads:
        thread.join()
    return done / seconds


def report(rates: dict[int, float], memory: dict[int, float]) -> None:
    """Print the results as a Markdown table."""
    print_table(["Processes", "Searches/s", "Relative throughput", "Memory, MiB"])
    for count, rate in rates.items():
        print_row(count, f"{rate:,.0f}", f"{rate / rates[1]:.2f}", f"{memory[count]:.0f}")


if __name__ == "__main__":
    main()
