"""The web console at scale: `python -m bench.parts.console [--rows N] [--collections N] [--dimension N]`.

A server gets one large collection and many small ones. Headless Chromium then opens every view, and the time until it
shows its data is measured, along with the server's CPU time and the number of REST calls. Last, searches run with the
overview alternately open and closed. The exit code is 3 if a figure exceeds its bound. Use an idle machine.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import psutil
from pymilvus import DataType, MilvusClient
from tests.console.browser import Tab, chromium
from tests.support.servers import LocalServer

import elanus
from bench.support.results import GOAL_MISSED, print_row, print_table

VIEW_S_MAX = 1.0
MAP_S_MAX = 15.0
FRAME_MS_MAX = 50.0
LATENCY_RATIO_MAX = 1.05
BATCH_ROWS = 50_000
TOPICS = 40
ROUND_S = 4.0
"""Searches run for this long in each state, which covers two of the overview's polls."""
BIG = "/collections/default/big"
VIEWS = {
    "overview": "/",
    "collections": "/collections",
    "data": f"{BIG}/data",
    "data, filtered and sorted": f"{BIG}/data?filter=topic+>+3&sort=price&desc=1",
    "search by row, explained": f"{BIG}/search?by=row&q=7",
    "schema": f"{BIG}/schema",
    "segments": f"{BIG}/segments",
    "slow queries": "/slow-queries",
    "recall": "/recall",
    "users and roles": "/access",
    "settings": "/settings",
}
PAN = """async () => {
  const canvas = document.querySelector("canvas");
  const start = performance.now();
  for (let frame = 0; frame < 30; frame++) {
    canvas.dispatchEvent(new KeyboardEvent("keydown", { key: frame % 2 ? "ArrowLeft" : "ArrowRight" }));
    await new Promise(requestAnimationFrame);
  }
  return (performance.now() - start) / 30;
}"""


def batches(row_count: int, dimension: int) -> Iterator[dict[str, Any]]:
    random = np.random.default_rng(0)
    centres = random.standard_normal((TOPICS, dimension), np.float32)
    for start in range(0, row_count, BATCH_ROWS):
        keys = np.arange(start, min(row_count, start + BATCH_ROWS))
        topics = random.integers(0, TOPICS, len(keys))
        vectors = centres[topics] + random.standard_normal((len(keys), dimension), np.float32)
        yield {"id": keys, "topic": topics, "price": random.random(len(keys)), "vector": vectors}


def fill(client: MilvusClient, provided: argparse.Namespace) -> None:
    """Create the collections, and wait until the large one is indexed and loaded."""
    schema = client.create_schema()
    schema.add_field("id", DataType.INT64, is_primary=True)
    schema.add_field("topic", DataType.INT64)
    schema.add_field("price", DataType.DOUBLE)
    schema.add_field("vector", DataType.FLOAT_VECTOR, dim=provided.dimension)
    for number in range(provided.collections - 1):
        client.create_collection(f"small_{number}", schema=schema)
    client.create_collection("big", schema=schema)
    elanus.write(client, "big", batches(provided.rows, provided.dimension))
    client.flush("big")
    indexes = client.prepare_index_params()
    indexes.add_index("vector", index_type=provided.index, metric_type="L2")
    client.create_index("big", indexes)
    client.load_collection("big")


class Meter:
    """Measures what the tab does, and prints one row of the table for each step."""

    def __init__(self, tab: Tab, server: psutil.Process) -> None:
        self._tab = tab
        self._server = server
        self._calls = 0
        self.exceeded: list[str] = []
        tab.page.on("request", self._count)

    def _count(self, request: Any) -> None:
        self._calls += request.method == "POST"

    def cpu_s(self) -> float:
        """Return the CPU time of the server and of its finished workers."""
        return sum(self._server.cpu_times()[:4])

    def measure(self, name: str, step: Callable[[], object], bound_s: float) -> None:
        self._calls, cpu_s, start_s = 0, self.cpu_s(), time.perf_counter()
        step()
        self._tab.settle()
        took_s = time.perf_counter() - start_s
        assert not self._tab.page.locator(".notice.bad, .empty .icon-warning").count(), f"{name} shows an error"
        print_row(name, f"{took_s:.2f}", f"{self.cpu_s() - cpu_s:.2f}", self._calls)
        self.check(name, took_s, bound_s)

    def check(self, name: str, value: float, bound: float) -> None:
        if value > bound:
            self.exceeded.append(f"{name}: {value:.2f} > {bound}")


def latency_ratio(tab: Tab, client: MilvusClient, dimension: int) -> float:
    """Return the mean search latency with the overview open, divided by that with no console."""
    query = [[0.5] * dimension]

    def mean_latency_s() -> float:
        count, start_s = 0, time.perf_counter()
        while time.perf_counter() < start_s + ROUND_S:
            client.search("big", query, limit=10)
            count += 1
        return (time.perf_counter() - start_s) / count

    ratios = []
    for _ in range(5):
        tab.page.goto("about:blank")
        alone_s = mean_latency_s()
        tab.open("/")
        ratios.append(mean_latency_s() / alone_s)
    return statistics.median(ratios)


def run(server: LocalServer, provided: argparse.Namespace) -> list[str]:
    """Print the figures, and return those that exceed their bounds."""
    client = MilvusClient(server.uri)
    fill(client, provided)
    with chromium() as browser:
        tab = Tab(browser, server.uri)
        tab.open("/import")
        meter = Meter(tab, psutil.Process(server.process.pid))
        print_table(["View", "Seconds", "Server CPU seconds", "Calls"])
        for name, view in VIEWS.items():
            meter.measure(name, partial(tab.open, view), VIEW_S_MAX)
            if name.startswith("data"):
                meter.measure(f"{name}, next page", tab.button("Next page").click, VIEW_S_MAX)
        meter.measure("map of 50,000", partial(tab.open, f"{BIG}/map?size=50000"), MAP_S_MAX)
        tab.page.locator(".categories button").first.wait_for()
        frame_ms = tab.page.evaluate(PAN)
        print_table(["", ""], [["A frame while panning the map", f"{frame_ms:.0f} ms"]])
        meter.check("a frame", frame_ms, FRAME_MS_MAX)
        ratio = latency_ratio(tab, client, provided.dimension)
        print_row("Search latency with the overview open, relative to none", f"{ratio:.3f}")
        meter.check("search latency", ratio, LATENCY_RATIO_MAX)
        if tab.errors:
            sys.exit("\n".join(tab.errors))
        return meter.exceeded


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--collections", type=int, default=1000)
    parser.add_argument("--dimension", type=int, default=128)
    parser.add_argument("--index", default="AUTOINDEX", help="FLAT saves the time to build one")
    provided = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="elanus-console-") as directory:
        server = LocalServer(Path(directory), spawn=True)
        try:
            problems = run(server.wait_ready(), provided)
        finally:
            server.kill()
    print(*problems, sep="\n", file=sys.stderr)
    sys.exit(GOAL_MISSED if problems else 0)


if __name__ == "__main__":
    main()
