"""Two million rows beside Milvus, LanceDB and pgvector: `make bench PART=scale_peers`.

The method is that of `stores`, on generated vectors and 1,000 tenants. Every store builds IVF_FLAT, the one index that
all of them build in minutes at this size, and indexes the tenant. Searches use the smallest `nprobe` that reaches a
recall@10 of 0.95, chosen again for a tenant. During ingestion, another process inserts 100 rows twenty times a second.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any, Final

import numpy as np

from bench.parts import stores
from bench.parts.stores import CASES, SCALES, Contender, choose_ef, in_turns
from bench.support.results import print_table
from bench.support.workload import Dataset

NAMES: Final = "elanus-tcp,pymilvus-tcp,milvus,lancedb,pgvector"
DIMENSION: Final = 64
LISTS: Final = 1024
TENANTS: Final = 1000
NPROBES: Final = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128, 192, 256, 384, 512, LISTS)
QUERIES: Final = 100
ROUNDS: Final = 9
INGESTING_S: Final = 1.0


def measure(contenders: Sequence[Contender], data: Dataset, stack: ExitStack) -> None:
    """Measure all cases."""
    readers, writers = ({one.name: stack.enter_context(one.worker("reads")) for one in contenders} for _ in range(2))

    def build(one: Contender) -> Any:
        readers[one.name]("create")
        return readers[one.name]("build")

    def search(method: str, below: int | None, *arguments: Any) -> Callable[[Contender], Any]:
        def run(one: Contender) -> Any:
            call, tuned = readers[one.name], "tenant" if below else "plain"
            if tuned not in one.efs:
                one.efs[tuned] = choose_ef(call, data, below, NPROBES)
            return call(method, one.efs[tuned][0], *arguments)

        return run

    def ingest(read: Callable[[Contender], Any], one: Contender) -> Any:
        if not one.times["ingesting"]:
            writers[one.name]("join", len(data.vectors))
        with ThreadPoolExecutor(1) as thread:
            writing = thread.submit(writers[one.name], "ingest", INGESTING_S)
            time.sleep(INGESTING_S / 2)
            times = read(one)
            writing.result()
        return times

    plain = search("search", None, None, False)
    in_turns(contenders, 1, "build", build)
    in_turns(contenders, ROUNDS, "plain", plain)
    in_turns(contenders, ROUNDS, "tenant", search("search_tenants", 1, TENANTS))
    in_turns(contenders, ROUNDS, "get", lambda one: readers[one.name]("get"))
    in_turns(contenders, ROUNDS, "deleted", search("search_after_deletes", None))
    in_turns(contenders, ROUNDS, "ingesting", partial(ingest, plain))


def main() -> int:
    """Run the comparison. Return 1 if a store failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stores", default=NAMES)
    parser.add_argument("--rows", type=int, default=2_000_000)
    options = parser.parse_args()
    with ExitStack() as stack:
        work, contenders = stores.prepare_stores(options.stores.split(","), stack)
        contenders = [replace(one, list_count=LISTS) for one in contenders]
        data = stores.synthetic(options.rows, DIMENSION, work)
        data = replace(data, size_kb=data.size_kb % TENANTS, size_bound=1)
        stores.write_data(data, work)
        measure(contenders, replace(data, queries=data.queries[:QUERIES]), stack)
    finished = [one for one in contenders if not one.has_failed]
    rows = [
        [
            ", ".join(CASES[case]),
            *(f"{np.median(one.times[case], 0)[0] * SCALES[CASES[case][1]]:,.0f}" for one in finished),
        ]
        for case in ("build", "plain", "tenant", "deleted", "ingesting", "get")
    ]
    rows += [
        [f"`nprobe` (recall), {tuned}", *("{} ({:.3f})".format(*one.efs[tuned]) for one in finished)]
        for tuned in ("plain", "tenant")
    ]
    print_table(["Wall time", *(one.name for one in finished)], rows)
    return stores.report_failures(contenders)


if __name__ == "__main__":
    raise SystemExit(main())
