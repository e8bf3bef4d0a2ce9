"""A server at and beyond its capacity: answers in time, fairness, and the CPU time of a search with many callers.

  python -m bench.parts.saturation [--only cpu,overload,fairness] [--milvus] [--cluster] [--chart FILE] [--keep DIR]

The servers hold the same chunks, and take turns. The capacity is a server's rate with 32 callers
that each wait for their reply. Past it, calls arrive at a steady rate, and each is cancelled at its deadline. The
cluster needs `etcd` on the PATH. `--turn-ms 3,12` adds this release with other lengths of its call queue's turn.
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from heapq import heappop, heappush
from itertools import cycle, islice
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

import numpy as np
import psutil  # type: ignore[import-untyped]
from pymilvus.grpc_gen import common_pb2, milvus_pb2
from tests.support.releases import PACKAGE, previous_release

from bench.compare.cli import FULL_DATA, SAMPLE
from bench.documents.corpus import Corpus
from bench.documents.milvus_peer import MilvusPeer
from bench.documents.server import CHUNKS
from bench.documents.server_comparison import describe_peer, serve_peer
from bench.parts.cluster_cpu import cpu_s
from bench.parts.small_reads import CLUSTER, CONTENT, serve
from bench.support.environment import compile_kernel
from bench.support.load_client import STREAMS_MAX, ConnectionPool
from bench.support.results import print_row, print_table

CALLERS: Final = 32
QUERY_COUNT: Final = 1200
TIMEOUT_S: Final = 0.1
OFFER_S: Final = 3.0
LOAD_FACTORS: Final = (0.5, 1.0, 2.0, 3.0, 5.0)
RETRY_PAUSE_S: Final = 0.01
"""pymilvus's first pause after a refusal. It triples each time."""
OTHER_DATABASE: Final = "other"
"""A header that gives a connection an account of its own. Each request names its real database."""
MILVUS_EF: Final = 128

Workloads = Mapping[str, Iterator[bytes]]


class Target(NamedTuple):
    """A running server, and endless streams of its requests by workload."""

    port: int
    pids: Sequence[int]
    workloads: Workloads

    def connect(self, count: int) -> closing[ConnectionPool]:
        return closing(ConnectionPool(self.port, [""] * count))

    def read_cpu_s(self) -> float:
        return sum(map(cpu_s, self.pids))


def encode_search(vector: np.ndarray, limit: int, fields: Sequence[str], filter_: str, params: str) -> bytes:
    """Return the request that pymilvus would send, at the collection's consistency level."""
    group = common_pb2.PlaceholderGroup()
    group.placeholders.add(tag="$0", type=common_pb2.FloatVector, values=[np.asarray(vector, np.float32).tobytes()])
    request = milvus_pb2.SearchRequest(
        db_name="default", collection_name=CHUNKS, dsl=filter_, dsl_type=1, nq=1, output_fields=fields
    )
    request.placeholder_group = group.SerializeToString()
    request.use_default_consistency, request.guarantee_timestamp = True, 2
    for key, value in {"topk": limit, "round_decimal": -1, "anns_field": "vector", "params": params}.items():
        request.search_params.add(key=key, value=str(value))
    return bytes(request.SerializeToString())


def encode_workloads(corpus: Corpus, params: str = "{}") -> Workloads:
    rng = np.random.default_rng(3)
    vectors = [corpus.draw_vector(rng) for _ in range(QUERY_COUNT)]
    tenants = rng.choice(sorted(set(corpus.tenants[: corpus.document_count])), QUERY_COUNT).tolist()
    unfiltered = [""] * QUERY_COUNT
    shapes = {
        "top 10": (10, CONTENT, unfiltered),
        "top 100, keys": (100, [], unfiltered),
        "top 10 of a tenant": (10, CONTENT, [f"tenant == {json.dumps(tenant)}" for tenant in tenants]),
        "top 100, *": (100, ["*"], unfiltered),
        "top 1000": (1000, CONTENT, unfiltered),
    }
    return {
        name: cycle(
            [encode_search(vector, limit, fields, text, params) for vector, text in zip(vectors, filters, strict=True)]
        )
        for name, (limit, fields, filters) in shapes.items()
    }


# --- CPU time -------------------------------------------------------------------------------------------------------
def measure_cpu_us(target: Target, name: str, caller_count: int, call_count: int) -> float:
    with target.connect(caller_count) as pool:
        pool.run(islice(target.workloads[name], 2 * caller_count))
        before_s = target.read_cpu_s()
        pool.run(islice(target.workloads[name], call_count))
        return 1e6 * (target.read_cpu_s() - before_s) / call_count


def compare_cpu(targets: Mapping[str, Target], options: argparse.Namespace) -> None:
    releases = {label: target for label, target in targets.items() if label.startswith(("Previous", "Elanus"))}
    first, *labels = releases
    headings = [heading for label in labels for heading in (label, "Ratio")]
    print_table(["CPU µs of a search", "Callers", first, *headings])
    for name in ("top 10", "top 100, keys", "top 10 of a tenant"):
        for caller_count, call_count in ((1, 100), (CALLERS, 320)):
            turns = [
                [measure_cpu_us(target, name, caller_count, call_count) for target in releases.values()]
                for _ in range(options.turns)
            ]
            first_us, *others_us = np.transpose(turns)
            cells = [f"{median(first_us):.0f}"]
            for costs_us in others_us:
                cells += [f"{median(costs_us):.0f}", f"{median(costs_us / first_us):.2f}"]
            print_row(name, caller_count, *cells)


# --- overload -------------------------------------------------------------------------------------------------------
def measure_capacity(target: Target, name: str) -> float:
    """Return the searches a second."""
    with target.connect(CALLERS) as pool:
        started_s = time.monotonic()
        pool.run(islice(target.workloads[name], QUERY_COUNT))
        return QUERY_COUNT / (time.monotonic() - started_s)


class _Attempt(NamedTuple):
    deadline_s: float
    pause_s: float


def offer_load(
    target: Target, name: str, per_s: float, connection_count: int, *, retries: bool = False, for_s: float = OFFER_S
) -> float:
    """Send at a steady rate, and return the answers in time for each second, after a third of the run."""
    in_flight: list[tuple[float, int, int]] = []  # A heap: a retry's deadline is earlier than a new call's.
    refused: list[tuple[float, _Attempt]] = []
    offered_count = timely_count = 0
    with target.connect(connection_count) as pool:
        positions = cycle(range(connection_count))

        def send(attempt: _Attempt) -> None:
            connection = pool.connections[position := next(positions)]
            remaining_s = attempt.deadline_s - now_s
            if len(connection.streams) < STREAMS_MAX and remaining_s > 0.001:
                number = connection.send(next(target.workloads[name]), attempt, remaining_s)
                heappush(in_flight, (attempt.deadline_s, position, number))

        started_s = time.monotonic()
        while (now_s := time.monotonic()) < started_s + for_s:
            while in_flight and in_flight[0][0] < now_s:
                _, position, number = heappop(in_flight)
                pool.connections[position].cancel(number)
            while offered_count < (now_s - started_s) * per_s:
                offered_count += 1
                send(_Attempt(now_s + TIMEOUT_S, RETRY_PAUSE_S))
            due = [attempt for due_s, attempt in refused if due_s <= now_s]
            refused = [(due_s, attempt) for due_s, attempt in refused if due_s > now_s]
            for attempt in due:
                send(attempt._replace(pause_s=3 * attempt.pause_s))
            for reply in pool.poll(0.001):
                if retries and reply.is_refused:
                    refused.append((now_s + reply.tag.pause_s, reply.tag))
                elif reply.is_ok and started_s + for_s / 3 < time.monotonic() <= reply.tag.deadline_s:
                    timely_count += 1
    return timely_count / (2 / 3 * for_s)


def wait_until_calm(target: Target) -> None:
    """Wait until the server has worked off its backlog."""
    while True:
        before_s = target.read_cpu_s()
        time.sleep(0.3)
        if target.read_cpu_s() - before_s < 0.06:
            return


def compare_overload(targets: Mapping[str, Target], options: argparse.Namespace) -> None:
    name = "top 100, keys"
    capacities: dict[str, list[float]] = {label: [] for label in targets}
    curves: dict[str, list[tuple[float, float]]] = {label: [] for label in targets}
    print_table([f"Answers within {1000 * TIMEOUT_S:.0f} ms, over the capacity", *targets])
    loads = [*((factor, CALLERS, False) for factor in LOAD_FACTORS), (2.0, 1, False), (2.0, CALLERS, True)]
    if options.loads:
        loads = [(factor, CALLERS, False) for factor in options.loads]
    for factor, connection_count, retries in loads:
        shares: dict[str, list[float]] = {label: [] for label in targets}
        for _ in range(max(1, options.turns // 3)):
            for label, target in targets.items():
                capacities[label].append(capacity := measure_capacity(target, name))
                timely_per_s = offer_load(target, name, factor * capacity, connection_count, retries=retries)
                shares[label].append(timely_per_s / capacity)
                wait_until_calm(target)
        cells = [f"{median(values):.2f}" for values in shares.values()]
        if connection_count == CALLERS and not retries:
            for label, values in shares.items():
                curves[label].append((factor, median(values)))
        how = ", with pymilvus's retries" if retries else "" if connection_count == CALLERS else ", on one connection"
        print_row(f"{factor:g} times the capacity{how}", *cells)
    print_row("The capacity, searches/s", *(f"{median(values):,.0f}" for values in capacities.values()))
    if options.chart:
        draw_chart({label: median(capacities[label]) * np.array(curves[label]) for label in targets}, options.chart)


def draw_chart(curves: Mapping[str, np.ndarray], path: Path) -> None:
    """Each curve has rows of the offered load and the answers in time."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 3.6), layout="constrained")
    axes = figure.subplots()
    for label, points in curves.items():
        axes.plot(*zip((0, 0), *points, strict=True), marker="o", label=label)
    axes.set(xlabel="Searches sent, a second", ylabel=f"Answered within {1000 * TIMEOUT_S:.0f} ms, a second")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(path, dpi=120)


# --- fairness -------------------------------------------------------------------------------------------------------
def measure_beside(target: Target, heavy_name: str, call_count: int) -> float:
    """Return the server's CPU ms that pass during another account's top 10, beside callers of the heavy workload."""
    heavy, passed_ms = target.workloads[heavy_name], []
    with closing(ConnectionPool(target.port, [OTHER_DATABASE, *[""] * CALLERS])) as pool:
        own, *others = pool.connections
        for connection in others:
            connection.send(next(heavy), connection, 0.0)
        for message in islice(target.workloads["top 10"], call_count):
            before_s = target.read_cpu_s()
            own.send(message, own, 0.0)
            while own.streams:
                for reply in pool.poll():
                    if not reply.is_ok:
                        raise RuntimeError(f"a call has failed: {reply.start!r}")
                    if reply.tag is not own:
                        reply.tag.send(next(heavy), reply.tag, 0.0)
            passed_ms.append(1000 * (target.read_cpu_s() - before_s))
    wait_until_calm(target)
    return median(passed_ms[call_count // 3 :])


def compare_fairness(targets: Mapping[str, Target], options: argparse.Namespace) -> None:
    print_table(["The server's CPU ms until another account's top 10 is answered", *targets])
    for name in ("top 100, *", "top 1000"):
        cells = [f"{measure_beside(target, name, 3 * options.turns):.1f}" for target in targets.values()]
        print_row(f"Beside {CALLERS} connections of {name}", *cells)


# --- servers --------------------------------------------------------------------------------------------------------
def list_pids(pid: int) -> list[int]:
    return [pid, *(child.pid for child in psutil.Process(pid).children(recursive=True))]


def copy_with_turn(directory: Path, turn_ms: float) -> Path:
    """Return a copy of this release's package whose call queue has turns of this length."""
    package = Path(shutil.copytree(PACKAGE, directory / "elanus"))
    module = package / "base/runtime/call_queue.py"
    text, count = re.subn(r"^(TURN_S: Final =) .*", rf"\1 {turn_ms / 1000}", module.read_text(), flags=re.MULTILINE)
    assert count == 1
    module.write_text(text)
    return package


def parse_numbers(text: str) -> list[float]:
    return [float(number) for number in text.split(",")]


def start_targets(stack: ExitStack, directory: Path, options: argparse.Namespace) -> dict[str, Target]:
    corpus, targets = Corpus(options.data, options.rows), {}
    packages = {"Previous": previous_release(directory / "src")} if options.previous else {}
    packages["Elanus"] = PACKAGE
    for turn_ms in options.turn_ms:
        packages[f"Elanus-{turn_ms:g}ms"] = copy_with_turn(directory / f"src-{turn_ms:g}", turn_ms)
    filled = Path(options.keep or directory) / f"documents-{options.rows}"
    if not options.cluster and not filled.exists():
        with serve(packages.get("Previous", PACKAGE), filled, settings=()) as server:
            server.fill_chunks(corpus)
    for label, package in packages.items():
        if options.cluster:
            server = stack.enter_context(serve(package, directory / label, CLUSTER))
            server.fill_chunks(corpus)
        else:
            server = stack.enter_context(serve(package, shutil.copytree(filled, directory / label)))
            server.client.load_collection(CHUNKS)
        targets[label] = Target(server.port, list_pids(server.process.pid), encode_workloads(corpus))
    if options.milvus:
        MilvusPeer.system.setup()
        peer, port, _ = stack.enter_context(serve_peer(MilvusPeer))
        peer.fill(corpus)
        workloads = encode_workloads(corpus, json.dumps({"ef": MILVUS_EF}))
        deep = encode_workloads(corpus, json.dumps({"ef": 1000}))["top 1000"]
        targets[describe_peer(MilvusPeer)] = Target(port, list_pids(peer.pid), {**workloads, "top 1000": deep})
    for target in targets.values():  # Touch most pages and load the kernels, as an hour of traffic would.
        with target.connect(4) as pool:
            for workload in target.workloads.values():
                pool.run(islice(workload, 60))
        wait_until_calm(target)
    return {label: target._replace(pids=list_pids(target.pids[0])) for label, target in targets.items()}


def main() -> None:
    """Measure and print."""
    sections = {"cpu": compare_cpu, "overload": compare_overload, "fairness": compare_fairness}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=30_000)
    parser.add_argument("--data", type=Path, default=FULL_DATA if FULL_DATA.exists() else SAMPLE)
    parser.add_argument("--turns", type=int, default=9)
    parser.add_argument("--only", default=",".join(sections))
    parser.add_argument("--loads", type=parse_numbers, help="offer only these multiples of the capacity")
    parser.add_argument("--turn-ms", type=parse_numbers, default=[], help="also run with these lengths of a turn")
    parser.add_argument("--previous", action="store_true", help="put the previous release under the same load")
    parser.add_argument("--milvus", action="store_true", help="put Milvus under the same load")
    parser.add_argument("--cluster", action="store_true", help="run one process for each role")
    parser.add_argument("--chart", type=Path, help="draw the answers in time into this PNG file")
    parser.add_argument("--keep", type=Path, help="keep the store of documents in this directory, and reuse it")
    options = parser.parse_args()
    compile_kernel()
    with TemporaryDirectory(prefix="elanus-saturation-") as temporary, ExitStack() as stack:
        targets = start_targets(stack, Path(temporary), options)
        for name in options.only.split(","):
            sections[name](targets, options)


if __name__ == "__main__":
    main()
