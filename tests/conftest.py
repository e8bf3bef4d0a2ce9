"""Shared test setup: Hypothesis profiles, test ordering and fixtures for real server processes."""

from __future__ import annotations

import gc
import logging
import os
import re
import sys
import time
import zlib
from collections.abc import Callable, Generator, Iterator, ValuesView
from functools import cache
from pathlib import Path
from types import ModuleType

import hypothesis
import pytest
from threadpoolctl import threadpool_limits

from elanus.app import embedded_link
from elanus.base.limits import GIB
from elanus.base.process.malloc_tuning import machine_memory_bytes
from elanus.base.runtime.system import available_cores
from elanus.index.scan.faiss_kernels import initialize_thread
from tests.support.kernels import compile_graph_kernels
from tests.support.platforms import IS_LINUX
from tests.support.servers import LocalServer, start_helper

pytest.register_assert_rewrite("elanus.testing.conformance")

# Test machines are shared, so examples have no deadline. Properties run the same examples each time; `make properties`
# searches for new ones, and a failure prints how to reproduce it.
hypothesis.settings.register_profile("house", deadline=None, print_blob=True, derandomize=True)
hypothesis.settings.register_profile("hunt", deadline=None, print_blob=True, max_examples=1000)
hypothesis.settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "house"))

if not IS_LINUX:
    # Without vfork, `subprocess` runs gRPC's fork handlers, which start threads in the child, and may end it.
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

# As in every Elanus process: otherwise faiss and its BLAS library would split a search across threads.
initialize_thread()
threadpool_limits(1, user_api="blas")

# Affects `elanus.connect` in this process only. Other processes start the embedded server normally.
embedded_link.start_helper = start_helper

GC_THRESHOLD = 50_000
"""With Python's default, garbage collection takes a tenth of a run's CPU time."""
WORKERS_A_CORE = 2
"""Tests spend half their time waiting for a server, a disk or a lease."""
WORKER_BYTES = 3 * GIB // 2
"""The machine's memory for each worker with its servers, which leaves some for other programs."""


class LoggerTable(dict[str, object]):
    """pytest iterates over all loggers without a lock, while a thread that imports numba may be adding some."""

    def values(self) -> ValuesView[object]:
        return self.copy().values()


logging.Logger.manager.loggerDict = LoggerTable(logging.Logger.manager.loggerDict)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """Return the number of workers for `-n auto`."""
    return max(1, min(WORKERS_A_CORE * available_cores(), machine_memory_bytes() // WORKER_BYTES))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--third-of-modules", metavar="SEED", help="run every third module, starting where this text says")


def pytest_configure(config: pytest.Config) -> None:
    """Hypothesis looks for what refers to its own generator, and cannot see objects that `gc.freeze` has exempted."""
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> None:
    """Have the kernels cached before a parallel run, while the workers collect the tests."""
    if getattr(session.config.option, "numprocesses", None):
        compile_graph_kernels()


@cache
def has_extended_tests(module: Path) -> bool:
    """Check the module's text, so that modules without extended tests are never imported."""
    return "mark.extended" in module.read_text(encoding="utf-8")


def has_only_extended_tests(module: Path) -> bool:
    return bool(re.search(r"^pytestmark = .*mark\.extended", module.read_text(encoding="utf-8"), re.MULTILINE))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a module that has no test of the selected tier."""
    requested = config.option.markexpr
    if not collection_path.match("test_*.py") or " or " in requested:
        return None
    if requested.startswith("extended") and not has_extended_tests(collection_path):
        return True
    if requested.endswith("not extended") and has_only_extended_tests(collection_path):
        return True
    return None


def mark_unsampled_cases(items: list[pytest.Item]) -> None:
    """Of the extended cases of a test marked `sampled(n)`, keep n evenly spaced ones in CI and mark the rest `soak`."""
    cases: dict[tuple[str, int], list[pytest.Item]] = {}
    for item in items:
        if item.get_closest_marker("soak"):
            continue
        if (sampled := item.get_closest_marker("sampled")) and item.get_closest_marker("extended"):
            cases.setdefault((item.nodeid.partition("[")[0], sampled.args[0]), []).append(item)
    for (_, count), group in cases.items():
        retained = {len(group) * number // count for number in range(count)}
        for position, item in enumerate(group):
            if position not in retained:
                item.add_marker(pytest.mark.soak)


def keep_third_of_modules(config: pytest.Config, items: list[pytest.Item], seed: str) -> None:
    """Deselect two of every three modules. A module stays whole, since its tests share servers."""
    modules = sorted({item.path for item in items})
    kept = set(modules[zlib.crc32(seed.encode()) % min(3, max(1, len(modules))) :: 3])
    config.hook.pytest_deselected(items=[item for item in items if item.path not in kept])
    items[:] = [item for item in items if item.path in kept]


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect tests whose message broker is not configured, then group and order the rest for `--dist loadgroup`.

    A module's tests share servers and indexes, so they stay on one worker unless marked `apart`. Modules with a `long`
    test run first, so that none delays the end of the run; other `apart` tests run last and fill the gaps.
    """
    mark_unsampled_cases(items)
    if seed := config.getoption("--third-of-modules"):
        keep_third_of_modules(config, items, seed)
    marks = {item: {mark.name for mark in item.iter_markers()} for item in items}
    hidden = {item.path.name for item in items if "extended" in marks[item] and not has_extended_tests(item.path)}
    if hidden:
        raise pytest.UsageError(f"these modules must mark their extended tests themselves: {', '.join(sorted(hidden))}")
    brokers = [(item, mark) for item in items if "broker" in marks[item] for mark in item.iter_markers("broker")]
    without = [item for item, mark in brokers if not os.environ.get(mark.args[0])]
    if without:
        config.hook.pytest_deselected(items=without)
        items[:] = [item for item in items if item not in without]
    long = {item.path for item in items if "long" in marks[item]}
    apart = {item for item in items if "apart" in marks[item]}
    items.sort(key=lambda item: 0 if item.path in long else 2 if item in apart else 1)
    for item in items:
        if item not in apart and config.pluginmanager.hasplugin("xdist"):
            item.add_marker(pytest.mark.xdist_group(str(item.path)))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exclude objects created during collection from garbage collection: they live until the run ends."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(GC_THRESHOLD)
        gc.enable()


POLL_S_MAX = 0.05


def pytest_collection_finish(session: pytest.Session) -> None:
    """Shorten the 0.5 s that plain pymilvus sleeps before polling each index. Extended tests keep that delay."""
    handler = sys.modules.get("pymilvus.client.grpc_handler")
    if handler is not None and not any(item.get_closest_marker("extended") for item in session.items):
        handler.time = hurried = ModuleType("time")  # type: ignore[attr-defined]
        vars(hurried).update({**vars(time), "sleep": lambda seconds: time.sleep(min(seconds, POLL_S_MAX))})


@pytest.fixture(autouse=True)
def no_settings_from_outside(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the developer's `ELANUS_*` variables from tests."""
    for name in [name for name in os.environ if name.startswith("ELANUS_")]:
        monkeypatch.delenv(name)


@pytest.fixture
def serve(tmp_path: Path) -> Iterator[Callable[..., LocalServer]]:
    """Yield a function that starts servers, by default in the test's own directory, and kill them afterwards."""
    started: list[LocalServer] = []

    def start(*flags: str, directory: Path | str | None = None) -> LocalServer:
        started.append(LocalServer(directory or tmp_path / "data", *flags))
        return started[-1].wait_ready()

    yield start
    for server in started:
        server.kill()
