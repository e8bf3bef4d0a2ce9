"""Models on this machine: Python callables that installed packages name by entry points, each in a process of its own.

An entry point of the group `elanus.embeddings` names a callable that takes a list of texts and gives an array, one
vector for each. If it has a method `embed_queries`, texts that are searched for go there. One of `elanus.rerankers`
takes a query and a list of texts and gives a score for each text, larger for a better one. Where the entry point names
a class, that is made once, without arguments.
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

from elanus.base.process.subprocess_rpc import CompanionProcess
from elanus.base.runtime.interfaces import Runtime
from elanus.model.errors import FunctionUnavailableError, RequestError

EMBEDDINGS: Final = "elanus.embeddings"
RERANKERS: Final = "elanus.rerankers"
BATCH: Final = 32
"""Texts of one message, so that a search need not wait for all texts of a large insert."""
OWN_MODELS: Final[Mapping[tuple[str, str], str]] = {
    (EMBEDDINGS, "all-MiniLM-L6-v2"): "elanus.functions.providers.minilm:SentenceEmbeddings",
    (RERANKERS, "ms-marco-MiniLM-L6-v2"): "elanus.functions.providers.minilm:PairScores",
}
"""Those that come with this package: by group and name, the module and the class."""


class Task(msgspec.Struct, frozen=True, array_like=True):
    """What a model is asked. `query` is for rerankers, `are_queries` for embeddings."""

    texts: list[str]
    query: str = ""
    are_queries: bool = False


class Told(msgspec.Struct, frozen=True, array_like=True):
    """An array: its shape, dtype and bytes."""

    shape: tuple[int, ...]
    dtype: str
    data: bytes


@cache
def find_model(group: str, name: str) -> EntryPoint:
    """What is installed under that name, in any spelling of case. RequestError."""
    known = [EntryPoint(own, value, of) for (of, own), value in OWN_MODELS.items() if of == group]
    known += entry_points(group=group)
    for one in known:
        if one.name.lower() == name.lower():
            return one
    names = ", ".join(sorted(one.name for one in known)) or "none"
    raise RequestError(f"no installed package brings the local model [{name}]; the entry points {group} are: {names}")


class LocalModels:
    """Those of one process, each started when it is first asked."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._started: dict[tuple[str, str], CompanionProcess] = {}

    async def ask(
        self, group: str, name: str, task: Task, read: Callable[[npt.NDArray[Any]], npt.NDArray[Any]]
    ) -> npt.NDArray[Any]:
        """What `read` makes of the model's answer, an array of float32 or int8 with a row for each text; ValueError
        says that it is none. RequestError: there is no such model. CompanionError, FunctionUnavailableError: it
        failed."""
        found = await self._runtime.compute.run_io(find_model, group, name)  # reads many files the first time
        key = (group, found.name)
        if key not in self._started:
            command = (sys.executable, "-m", "elanus.functions.providers.worker", *key)
            self._started[key] = CompanionProcess(self._runtime, f"local model {found.name}", command)
        answer = await self._started[key].ask(msgspec.msgpack.encode(task))
        told = msgspec.msgpack.decode(answer, type=Told)
        try:
            if told.shape[:1] != (len(task.texts),):
                raise ValueError(f"an array of shape {told.shape} for {len(task.texts)} texts")
            return read(np.frombuffer(told.data, told.dtype).reshape(told.shape))
        except ValueError as error:
            raise FunctionUnavailableError(f"local model {found.name} gives a wrong answer: {error}") from None
