"""One million rows beside Milvus and pgvector, with ample memory or in 1 GB.

Each builds a graph with its default parameters, and for 1 GB the peers also build their smaller indexes. Elanus
searches with its defaults, and each peer gets the least `ef` that comes within `RECALL_TOLERANCE` of Elanus's recall,
or else of its own best.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from pymilvus import MilvusException

from bench.compare.page import NAMES
from bench.millions.peer_stores import DoesNotFit, MilvusStore, PeerStore, PostgresStore
from bench.millions.stores import Figures, Store
from bench.millions.workload import QUERIES, WARM_UP_QUERIES, Progress, Workload
from bench.parts.beyond_memory import Blends
from bench.support.results import print_table
from bench.systems.client import COLLECTION
from bench.systems.servers import ELANUS, MILVUS, POSTGRES

SEARCHES: Final = {"Top 10": (10, False), "Top 100": (100, False), "Top 10 of 10 %": (10, True)}
SEARCH_TITLES: Final = tuple(f"{label}, ms (recall)" for label in SEARCHES)
RECALL_TOLERANCE: Final = 0.005
LIMIT_BYTES: Final = 10**9
QUIET_S: Final = 20
ONE_SEGMENT_MB: Final = 16_000

Results = dict[str, Any]
"""The `ef` and the figures of each search by its label, or else why there are none under "failure". Plain JSON."""


class Subject(NamedTuple):
    """A server with one index, and its figures with ample memory."""

    title: str
    store: Store
    loaded: dict[str, float]
    in_memory: Results


def load(store: Store, workload: Workload) -> dict[str, float]:
    """Insert and index all rows. Return the seconds until all are indexed, and Elanus's builds of each row."""
    store.clear()
    next(workload.make_batches())  # The first batch prepares the others.
    with store.serving():
        store.create()
        start_s = time.perf_counter()
        for batch in workload.make_batches():
            store.insert(*batch)
        store.finish_load()
        load_s = time.perf_counter() - start_s
        store.wait_idle(QUIET_S)
        return {"load_s": load_s, "builds": store.count_indexed_rows() / workload.row_count}


def warm_up(store: Store, workload: Workload, ef: int = 0) -> None:
    """Search a server that has just started, and wait until it has ended its background work."""
    store.measure(workload, slice(WARM_UP_QUERIES), 100, ef=ef)
    store.wait_idle(3)


def split_queries() -> dict[str, slice]:
    """Give each search queries of its own, so that none finds the pages of another in the cache."""
    return {label: slice(WARM_UP_QUERIES + number, QUERIES, len(SEARCHES)) for number, label in enumerate(SEARCHES)}


def choose_ef(measure: Callable[..., Figures], efs: Sequence[int], target: float) -> int:
    """Return the least `ef` whose recall is near the target, or else near the best of all."""
    recalls = {}
    for ef in efs:
        recalls[ef] = measure(ef=ef).recall
        if recalls[ef] >= target - RECALL_TOLERANCE:
            return ef
    return next(ef for ef in efs if recalls[ef] >= max(recalls.values()) - RECALL_TOLERANCE)


def format_memory(store: Store) -> str:
    """Return the server's proportional set size in MiB, with its anonymous part in brackets."""
    return f"{store.server.pss_mib():,.0f} ({store.server.anonymous_pss_mib():,.0f})"


def search_in_memory(store: Store, workload: Workload) -> Results:
    """Measure Elanus's second pass over the queries, and its memory."""
    results: Results = {}
    with store.serving_loaded():
        warm_up(store, workload)
        for label, lines in split_queries().items():
            k, is_filtered = SEARCHES[label]
            store.measure(workload, lines, k, is_filtered=is_filtered)
            results[label] = 0, store.measure(workload, lines, k, is_filtered=is_filtered)
        return results | {"memory": format_memory(store)}


def search_peer_in_memory(peer: PeerStore, workload: Workload, own: Results) -> Results:
    """Build the peer's chosen index if it is missing, and measure it at the recalls of Elanus's `own` results."""
    results: Results = {}
    with peer.serving():
        try:
            peer.build_index()
        except MilvusException as error:
            print(
                f"bench: {peer.system.name} cannot build {peer.index.title}: {error}; see the logs in {peer.directory}"
            )
            return {"failure": "cannot be built"}
        peer.load_collection()
        warm_up(peer, workload, peer.list_widths(100)[0])
        for label, lines in split_queries().items():
            k, is_filtered = SEARCHES[label]
            measure = partial(peer.measure, workload, lines, k, is_filtered=is_filtered)
            chosen = choose_ef(measure, peer.list_widths(k), Figures(*own[label][1]).recall)
            results[label] = chosen, measure(ef=chosen)
        return results | {"memory": format_memory(peer)}


def search_within_limit(store: Store, workload: Workload, in_memory: Results) -> Results:
    """Repeat the searches in `LIMIT_BYTES`."""
    if "failure" in in_memory:
        return in_memory
    results = {}
    try:
        with store.serving_loaded(LIMIT_BYTES):
            warm_up(store, workload, in_memory["Top 100"][0])
            for label, lines in split_queries().items():
                (k, is_filtered), (ef, _) = SEARCHES[label], in_memory[label]
                results[label] = ef, store.measure(workload, lines, k, is_filtered=is_filtered, ef=ef)
    except DoesNotFit as error:
        print(f"bench: {store.system.name} does not fit in {LIMIT_BYTES:,} bytes: {error}")
        return {"failure": "does not fit"}
    return results


def compact(store: Store, loaded: dict[str, float]) -> dict[str, float]:
    """Merge all segments into one, and add that to the figures of the load."""
    with store.serving():
        start_s = time.perf_counter()
        store.compact(target_size=ONE_SEGMENT_MB)
        (segment,) = store.client.list_persistent_segments(COLLECTION)
        builds = store.count_indexed_rows() / segment.num_rows
        return {"load_s": loaded["load_s"] + time.perf_counter() - start_s, "builds": loaded["builds"] + builds}


def format_search(results: Results, label: str) -> str:
    if "failure" in results:
        return str(results["failure"])
    figures = Figures(*results[label][1])
    return f"{figures.median_ms:.1f} ({figures.recall:.3f})"


def list_subjects(
    workload: Workload, progress: Progress, peers: Sequence[str], *, with_smaller_indexes: bool
) -> Iterator[Subject]:
    """Load each server, and measure each of its indexes with ample memory. A store keeps that index until the next."""

    def measure(title: str, search: Callable[[], Results]) -> Results:
        return progress.run_once(f"{title}-{workload.name}-ample", search)

    store = Store(ELANUS, progress.directory / f"elanus-{workload.name}")
    search = partial(search_in_memory, store, workload)
    loaded = progress.run_once(store.directory.name, partial(load, store, workload))
    own = measure("Elanus", search)
    yield Subject("Elanus", store, loaded, own)
    compacted = progress.run_once(f"{store.directory.name}-compacted", partial(compact, store, loaded))
    title = "Elanus in one segment"
    yield Subject(title, store, compacted, measure(title, search))

    for short_name, kind, system in (("Milvus", MilvusStore, MILVUS), ("pgvector", PostgresStore, POSTGRES)):
        if short_name.lower() not in peers:
            continue
        peer = kind(system, progress.directory / f"{system.name}-{workload.name}")
        loaded = progress.run_once(peer.directory.name, partial(load, peer, workload))
        search = partial(search_peer_in_memory, peer, workload, own)
        for index in kind.INDEXES if with_smaller_indexes else kind.INDEXES[:1]:
            peer.index = index
            title = f"{short_name}, {index.title}"
            yield Subject(title, peer, loaded, measure(title, search))


def run(options: argparse.Namespace, blends: Blends, progress: Progress) -> None:
    """Print a table of the default indexes, with ample memory."""
    workload = Workload(blends, progress, options.rows or 1_000_000)
    columns: dict[str, list[str]] = {}
    for title, store, loaded, in_memory in list_subjects(workload, progress, options.peers, with_smaller_indexes=False):
        system = store.system
        name = title if system is ELANUS else f"{NAMES[system.name]} {system.version()}"
        builds = f"{loaded['builds']:.2f}" if loaded["builds"] else ""
        searches = [format_search(in_memory, label) for label in SEARCHES]
        columns[name] = [f"{loaded['load_s']:,.0f}", builds, in_memory["memory"], *searches]
    labels = ["Load and index, s", "Builds of each row", "Memory, MiB", *SEARCH_TITLES]
    print_table([f"{workload.row_count:,} rows", *columns], zip(labels, *columns.values(), strict=True))


def run_limited(options: argparse.Namespace, blends: Blends, progress: Progress) -> None:
    """Print a table of every index in `LIMIT_BYTES`."""
    workload = Workload(blends, progress, options.rows or 1_000_000)
    rows = []
    for title, store, _, in_memory in list_subjects(workload, progress, options.peers, with_smaller_indexes=True):
        search = partial(search_within_limit, store, workload, in_memory)
        limited = progress.run_once(f"{title}-{workload.name}-limited", search)
        searches = [format_search(limited, label) for label in SEARCHES]
        rows.append([title, *searches, format_search(in_memory, "Top 10"), in_memory.get("memory", "")])
    print_table(["In 1 GB", *SEARCH_TITLES, "Top 10 without a limit", "MiB without a limit"], rows)
