"""A top 10 in many segments that exceed the memory, beside the previous release. It needs root, for the cgroups."""

from __future__ import annotations

import shutil
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import numpy as np
from tests.support.releases import PREVIOUS_COMMIT

from bench.millions.stores import Figures, Store, summarize
from bench.millions.workload import BATCH_ROWS, WARM_UP_QUERIES, Progress, Workload
from bench.parts.beyond_memory import Blends
from bench.parts.small_reads import SETTINGS
from bench.support.workload import K
from bench.systems.client import COLLECTION
from bench.systems.servers import ELANUS, elanus_before

ROWS: Final = 200_000
SEGMENTS: Final = 18
LIMIT_BYTES: Final = 400_000_000
"""Each server's memory, page cache included. The vectors and indexes take about 880 MB."""
TURN_QUERIES: Final = 25
QUIET_S: Final = 2


def measure_beyond_memory(blends: Blends, directory: Path, scale: float) -> list[Figures]:
    """Return the figures of the previous release and of this one, which take turns on copies of one store."""
    batch_count = max(SEGMENTS, round(scale * ROWS / BATCH_ROWS))
    workload = Workload(blends, Progress(directory), batch_count * BATCH_ROWS)
    workload.find_true_keys(K)
    previous = Store(elanus_before(PREVIOUS_COMMIT), directory / "beyond", SETTINGS)
    Progress(directory).run_once("beyond-filled", lambda: _fill(previous, workload))
    with ExitStack() as stack:
        copy = Path(stack.enter_context(TemporaryDirectory(dir=directory)))
        shutil.copytree(previous.directory, copy, dirs_exist_ok=True)
        stores = [previous, Store(ELANUS, copy, SETTINGS)]
        for store in stores:
            stack.enter_context(store.serving_loaded(LIMIT_BYTES))
            store.sample(workload, slice(WARM_UP_QUERIES), K)
            store.wait_idle(QUIET_S)
        starts = range(WARM_UP_QUERIES, len(workload.queries), TURN_QUERIES)
        turns = [[store.sample(workload, slice(at, at + TURN_QUERIES), K) for store in stores] for at in starts]
    return [summarize(samples) for samples in zip(*turns, strict=True)]


def _fill(store: Store, workload: Workload) -> None:
    store.clear()
    with store.serving():
        store.create()
        for starts in np.array_split(np.arange(0, workload.row_count, BATCH_ROWS), SEGMENTS):
            for batch in workload.make_batches(starts[0], starts[-1] + BATCH_ROWS):
                store.insert(*batch)
            store.client.flush(COLLECTION)
        store.finish_load()
