"""Local models: Python callables that installed packages register as entry points, each run in its own process.

An entry point in the group `elanus.embeddings` is a callable that takes a list of texts and returns an array with one
vector per text. If it has a method `embed_queries`, that is used for query texts. One in `elanus.rerankers` takes a
query and a list of texts and returns a score per text, where larger is better. If the entry point is a class, it is
instantiated once, without arguments.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from functools import cache
from importlib.metadata import EntryPoint, entry_points
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.base.process.subprocess_rpc import RpcSubprocess
from elanus.base.runtime.interfaces import Runtime
from elanus.model.errors import FunctionUnavailableError, RequestError

EMBEDDINGS: Final = "elanus.embeddings"
RERANKERS: Final = "elanus.rerankers"
BATCH: Final = 32
"""Texts per message, so that a search need not wait behind a whole large insert."""
BUILTIN_MODELS: Final[Mapping[tuple[str, str], str]] = {
    (EMBEDDINGS, "all-MiniLM-L6-v2"): "elanus.functions.providers.minilm:SentenceEmbeddings",
    (RERANKERS, "ms-marco-MiniLM-L6-v2"): "elanus.functions.providers.minilm:PairScores",
}
"""The built-in models, as `module:class` by (group, name)."""


class Task(msgspec.Struct, frozen=True, array_like=True):
    """A request to a local model. `query` is for rerankers and `are_queries` for embeddings."""

    texts: list[str]
    query: str = ""
    are_queries: bool = False


class ArrayReply(msgspec.Struct, frozen=True, array_like=True):
    """A serialized array: its shape, dtype and bytes."""

    shape: tuple[int, ...]
    dtype: str
    data: bytes


@cache
def find_model(group: str, name: str) -> EntryPoint:
    """Return the entry point with this case-insensitive name. Raises RequestError if none is installed."""
    known = [EntryPoint(own, value, of) for (of, own), value in BUILTIN_MODELS.items() if of == group]
    known += entry_points(group=group)
    for one in known:
        if one.name.lower() == name.lower():
            return one
    names = ", ".join(sorted(one.name for one in known)) or "none"
    raise RequestError(f"no installed package brings the local model [{name}]; the entry points {group} are: {names}")


class LocalModels:
    """The local models of one process. Each subprocess starts on first use."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._started: dict[tuple[str, str], RpcSubprocess] = {}

    async def call(
        self, group: str, name: str, task: Task, read: Callable[[npt.NDArray[Any]], npt.NDArray[Any]]
    ) -> npt.NDArray[Any]:
        """Run the model and return `read` applied to its output, a float32 or int8 array with a row per text.

        `read` raises ValueError for invalid output. Raises RequestError if there is no such model, and CompanionError
        or FunctionUnavailableError if it fails.
        """
        found = await self._runtime.compute.run_io(find_model, group, name)  # reads many files the first time
        key = (group, found.name)
        if key not in self._started:
            command = (sys.executable, "-m", "elanus.functions.providers.worker", *key)
            self._started[key] = RpcSubprocess(self._runtime, f"local model {found.name}", command)
        response = await self._started[key].call(msgspec.msgpack.encode(task))
        result = msgspec.msgpack.decode(response, type=ArrayReply)
        try:
            if result.shape[:1] != (len(task.texts),):
                raise ValueError(f"an array of shape {result.shape} for {len(task.texts)} texts")
            return read(np.frombuffer(result.data, result.dtype).reshape(result.shape))
        except ValueError as error:
            raise FunctionUnavailableError(f"local model {found.name} gives a wrong answer: {error}") from None
