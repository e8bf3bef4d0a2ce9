"""SCANN and IVF_RABITQ beside their inventors' libraries, each with its fastest settings that reach the recall."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from importlib import import_module
from typing import Any, Final, NamedTuple

import numpy as np

from bench.indexes.workload import CORES, RECALL_MIN, Search, Workload, time_build
from bench.support.environment import import_from, virtual_environment
from bench.support.results import print_row, print_table
from bench.support.workload import K

REQUIREMENTS: Final = ("scann==1.4.*", "rabitqlib==0.9.*")
LIST_COUNTS: Final = (128, 512)
"""Milvus's default, and about twice the root of the rows."""
PASSES: Final = 3

Prepare = Callable[[int, int], Search]
"""From the lists to probe and the candidates to rescore."""


class Contender(NamedTuple):
    """`build` takes the number of lists. A library that chooses its own candidates has the one count 0."""

    name: str
    build: Callable[[Workload, int], Prepare]
    candidate_counts: tuple[int, ...]


def _build_own(index_type: str, params: Mapping[str, Any], workload: Workload, list_count: int) -> Prepare:
    built = workload.build(index_type, {"nlist": list_count, **params})

    def prepare(nprobe: int, count: int) -> Search:
        rescoring = {"reorder_k": count} if index_type == "SCANN" else {"refine_k": count / K}
        return workload.prepare_search(built, {"nprobe": nprobe, **rescoring})

    return prepare


def _build_scann(workload: Workload, list_count: int) -> Prepare:
    builder = import_module("scann").scann_ops_pybind.builder(workload.values, K, "dot_product")
    builder = builder.set_n_training_threads(CORES)
    builder = builder.tree(
        list_count, 1, len(workload.values), spherical=True, quantize_centroids=True, soar_lambda=1.5
    )
    index = builder.score_ah(2, anisotropic_quantization_threshold=0.2).reorder(1).build()
    return lambda nprobe, count: lambda query: index.search(query[0], K, count, nprobe)[0][None]


def _build_rabitqlib(workload: Workload, list_count: int) -> Prepare:
    # 32 means codes of one bit, and rescoring by their error bound.
    index = import_module("rabitqlib").IvfIndex(workload.dimension, list_count, nbits=32, seed=1)
    index.add(workload.values, num_threads=CORES)
    return lambda nprobe, _: lambda query: index.search(query, k=K, nprobe=nprobe, num_threads=1)[0]


PAIRS: Final = {
    "SCANN": (
        Contender("SCANN", partial(_build_own, "SCANN", {}), (20, 30, 50)),
        Contender("Google's ScaNN with SOAR", _build_scann, (20, 30, 50)),
    ),
    "IVF_RABITQ": (
        Contender("IVF_RABITQ", partial(_build_own, "IVF_RABITQ", {"refine": "true"}), (40, 60, 100)),
        Contender("rabitqlib", _build_rabitqlib, (0,)),
    ),
}


class Setting(NamedTuple):
    contender: Contender
    label: str
    build_s: float
    search: Search


def _find_settings(contender: Contender, workload: Workload) -> Iterator[Setting]:
    """Yield the fewest probes that reach the recall, for each number of lists and of candidates."""
    for list_count in LIST_COUNTS:
        prepare, build_s = time_build(partial(contender.build, workload, list_count))
        for count in contender.candidate_counts:
            searches = [prepare(nprobe, count) for nprobe in range(1, list_count // 2)]
            position = bisect_left(searches, RECALL_MIN, key=workload.measure_recall)
            if position < len(searches):
                label = f"{position + 1} of {list_count} lists" + (f", {count} rescored" if count else "")
                yield Setting(contender, label, build_s, searches[position])


def compare_with_references(workload: Workload, names: list[str]) -> None:
    """Print the table for these keys of `PAIRS`."""
    virtual_environment("references", *REQUIREMENTS, f"numpy=={np.__version__}")
    import_from("references")
    print_table([f"Top {K} at a recall of {RECALL_MIN}", "Fastest setting", "µs", "Over the library", "Build, s"])
    for name in names:
        fastest = []
        for contender in PAIRS[name]:
            settings = list(_find_settings(contender, workload))
            times_us = workload.time_in_turns([setting.search for setting in settings])
            fastest.append(settings[np.argmin(times_us)])
        times_us = workload.time_in_turns([setting.search for setting in fastest], PASSES)
        for setting, time_us in zip(fastest, times_us, strict=True):
            ratio = time_us / times_us[-1]
            print_row(setting.contender.name, setting.label, f"{time_us:.0f}", f"{ratio:.1f}", f"{setting.build_s:.1f}")
