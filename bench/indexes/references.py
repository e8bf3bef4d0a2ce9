"""SCANN, IVF_RABITQ and DISKANN beside their inventors' libraries, each as fast as it gets at the recall."""

from __future__ import annotations

import json
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from pathlib import Path
from subprocess import PIPE, Popen
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple
from weakref import finalize

import numpy as np

from bench.indexes.workload import CORES, RECALL_MIN, Search, Workload, time_build
from bench.support.environment import conda_environment, import_from, virtual_environment
from bench.support.results import print_row, print_table
from bench.support.workload import K

LIST_COUNTS: Final = (128, 512)
"""Milvus's default, and about twice the root of the rows."""
SEARCH_LISTS: Final = range(K, 200, 2)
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
    return _Worker("scann", "1.4.*", workload, list_count, CORES)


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
    name: str
    label: str
    build_s: float
    search: Search


def _find_settings(contender: Contender, workload: Workload) -> Iterator[Setting]:
    """Yield the fewest probes that reach the recall, for each number of lists and of candidates."""
    for list_count in LIST_COUNTS:
        prepare, build_s = time_build(partial(contender.build, workload, list_count))
        if isinstance(prepare, _Worker):
            build_s = prepare.build_s
        for count in contender.candidate_counts:
            searches = [prepare(nprobe, count) for nprobe in range(1, list_count // 2)]
            position = bisect_left(searches, RECALL_MIN, key=workload.measure_recall)
            if position < len(searches):
                label = f"{position + 1} of {list_count} lists" + (f", {count} rescored" if count else "")
                yield Setting(contender.name, label, build_s, searches[position])


def compare_with_references(workload: Workload, names: list[str]) -> None:
    """Print the table for those of these index types that have a library."""
    virtual_environment("references", "rabitqlib==0.9.*", f"numpy=={np.__version__}")
    import_from("references")
    print_table([f"Top {K} at a recall of {RECALL_MIN}", "Fastest setting", "µs", "Over the library", "Build, s"])
    for name in filter(PAIRS.__contains__, names):
        fastest = []
        for contender in PAIRS[name]:
            settings = list(_find_settings(contender, workload))
            times_us = workload.time_in_turns([setting.search for setting in settings])
            fastest.append(settings[np.argmin(times_us)])
        _print_pair(workload, fastest)
    if "DISKANN" in names:
        _compare_diskann(workload)


def _print_pair(workload: Workload, pair: list[Setting]) -> None:
    times_us = workload.time_in_turns([setting.search for setting in pair], PASSES)
    for setting, time_us in zip(pair, times_us, strict=True):
        print_row(
            setting.name, setting.label, f"{time_us:,.0f}", f"{time_us / times_us[-1]:.1f}", f"{setting.build_s:.1f}"
        )


def _compare_diskann(workload: Workload) -> None:
    built = workload.build("DISKANN", {})

    def find_setting(name: str, build_s: float, prepare: Callable[[int], Search]) -> Setting:
        size = next(size for size in SEARCH_LISTS if workload.measure_recall(prepare(size)) >= RECALL_MIN)
        return Setting(name, f"a search list of {size}", build_s, prepare(size))

    own = find_setting("DISKANN", built.build_s, lambda size: workload.prepare_search(built, {"search_list": size}))
    worker = _Worker("diskannpy", "0.7.0", workload)
    _print_pair(workload, [own, find_setting("Microsoft's diskannpy", worker.build_s, worker)])


class _Worker:
    """A library's index in a process of Python 3.11, since the library has no wheels for ours.

    The process runs `NAME_worker.py`, and ends with this object.
    """

    def __init__(self, name: str, version: str, workload: Workload, *arguments: int) -> None:
        older = conda_environment("python3.11", "python=3.11") / "bin/python"
        python = virtual_environment(name, f"{name}=={version}", python=str(older)) / "bin/python"
        stack = ExitStack()
        finalize(self, stack.close)
        directory = stack.enter_context(TemporaryDirectory())
        np.save(f"{directory}/vectors.npy", workload.values)
        command = [python, Path(__file__).with_name(f"{name}_worker.py"), directory, *map(str, arguments)]
        self.process: Any = stack.enter_context(Popen(command, stdin=PIPE, stdout=PIPE, text=True))
        (self.build_s,) = json.loads(self.process.stdout.readline())

    def __call__(self, *parameters: int) -> Search:
        return _WorkerSearch(self, parameters)


class _WorkerSearch:
    """A `Search` by a worker, with that process's clock."""

    def __init__(self, worker: _Worker, parameters: tuple[int, ...]) -> None:
        self._worker = worker
        self._parameters = parameters
        self._cpu_s = 0.0

    def __call__(self, query: np.ndarray) -> np.ndarray:
        process = self._worker.process
        print(json.dumps([query[0].tolist(), K, *self._parameters]), file=process.stdin, flush=True)
        cpu_s, *rows = json.loads(process.stdout.readline())
        self._cpu_s += cpu_s
        return np.array([rows])

    def read_cpu_s(self) -> float:
        return self._cpu_s
