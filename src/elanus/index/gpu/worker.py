"""The subprocess that holds PyTorch and the device's context, so that neither a crash nor their memory is the server's.

It works in steps, so it notices within one that its server has ended.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

import msgspec
import numpy as np
import torch

from elanus.base.process.subprocess_rpc import serve_requests
from elanus.index.gpu.job import TORCH_CPU, Continue, Describe, LinkTask, Measure, Request, Start
from elanus.index.gpu.linking import link_graph, measure_speed

STEP_BATCHES: Final = 4
"""The batches of rows in one step."""


class Worker:
    """Answers the requests of `job`."""

    def __init__(self) -> None:
        self._batches: Iterator[float] | None = None

    def respond(self, message: bytes) -> bytes:
        if not message:
            return b""
        request: Request = msgspec.msgpack.decode(message, type=Request)
        match request:
            case Describe(name):
                return describe_device(name).encode()
            case Measure(name):
                return str(measure_speed(_select_device(name))).encode()
            case Start():
                self._batches = link_graph(_open_task(request), _select_device(request.device))
            case Continue() if self._batches is None:
                raise RuntimeError("the process was restarted during a build")
        assert self._batches is not None
        shares = list(islice(self._batches, STEP_BATCHES))
        if len(shares) == STEP_BATCHES:
            return str(shares[-1]).encode()
        self._batches = None
        torch.cuda.empty_cache()
        return b"1"


def describe_device(name: str) -> str:
    """Return the device's model. Raises LookupError if there is no such device."""
    if name == TORCH_CPU:
        return "PyTorch on the CPU"
    number, count = torch.device(name).index or 0, torch.cuda.device_count()
    if number >= count:
        raise LookupError(f"PyTorch {torch.__version__} finds {count} CUDA devices")
    return str(torch.cuda.get_device_name(number))


def _select_device(name: str) -> torch.device:
    if name == TORCH_CPU:
        return torch.device("cpu")
    torch.cuda.set_device(torch.device(name).index or 0)  # Triton launches its kernels on the current one.
    return torch.device("cuda")


def _open_task(request: Start) -> LinkTask:
    return LinkTask(
        codes=np.memmap(request.codes, np.uint8).reshape(-1, request.dimension),
        slots=np.memmap(request.slots, np.int32),
        order=np.frombuffer(request.order, np.int64),
        offsets=np.frombuffer(request.offsets, np.int64),
        terms=np.frombuffer(request.terms, np.float32),
        level_counts=request.level_counts,
        degree=request.degree,
        candidates=request.candidates,
    )


def main() -> None:
    serve_requests(Worker().respond)
