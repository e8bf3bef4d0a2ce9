"""PyTorch for the tests of `index.device`: the installed one, or conda-forge's in `.services/torch`."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.machinery import PathFinder
from pathlib import Path

import pytest

from elanus.base.runtime.system import real_runtime
from elanus.base.telemetry.events import QUIET
from elanus.index.gpu.job import TORCH_CPU
from elanus.nodes.data.device import BuildDevice
from tests.support.platforms import IS_LINUX

PACKAGES = Path(__file__).parents[2] / ".services/torch/lib/python{}.{}/site-packages".format(*sys.version_info)
DEVICE = os.environ.get("TEST_DEVICE", TORCH_CPU)
"""`cuda` runs the checks of the linker's graphs on a GPU."""


def provide_torch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let subprocesses import PyTorch, after all other packages. Skips the test if there is none."""
    path = [*sys.path, str(PACKAGES)]
    if not IS_LINUX or PathFinder.find_spec("torch", path) is None:
        pytest.skip("needs Linux and PyTorch: see tools/cluster_services.sh")
    monkeypatch.setattr(sys, "path", path)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(filter(None, path)))


@contextmanager
def running_device() -> Iterator[BuildDevice]:
    """Yield the started `DEVICE`, whose subprocess stays until the end of the block."""

    async def start() -> tuple[BuildDevice, object]:
        runtime = real_runtime(print)
        device = BuildDevice(runtime, QUIET, DEVICE, 1)
        await device.start()
        return device, runtime

    with pytest.MonkeyPatch.context() as monkeypatch, asyncio.Runner() as runner:
        provide_torch(monkeypatch)
        device, runtime = runner.run(start())
        try:
            yield device
        finally:
            runner.run(runtime.stop_tasks())
            runtime.close()
