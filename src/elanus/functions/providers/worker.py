"""The subprocess of a local model, which `local` starts as `python -m elanus.functions.providers.worker GROUP NAME`.

The model is loaded on the first message, so that a loading error can be returned to a caller.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, Final

import msgspec
import numpy as np

from elanus.base.process.subprocess_rpc import serve_requests
from elanus.functions.providers.local import EMBEDDINGS, RERANKERS, ArrayReply, Task, find_model


class ModelWorker:
    """Runs a local model: takes a `Task` and returns a `ArrayReply`."""

    def __init__(self, group: str, name: str) -> None:
        self._group = group
        self._name = name
        self._model: Any = None

    def handle(self, message: bytes) -> bytes:
        """Handle one encoded task and return the encoded result."""
        if self._model is None:
            made = find_model(self._group, self._name).load()
            self._model = made() if isinstance(made, type) else made
        task = msgspec.msgpack.decode(message, type=Task)
        values = np.ascontiguousarray(_CALLS[self._group](self._model, task))
        if values.dtype != np.int8:
            values = values.astype("<f4")
        return msgspec.msgpack.encode(ArrayReply(values.shape, values.dtype.str, values.tobytes()))


def _embed(model: Any, task: Task) -> Any:
    embed = getattr(model, "embed_queries", model) if task.are_queries else model
    return embed(task.texts)


def _rank(model: Any, task: Task) -> Any:
    return model(task.query, task.texts)


_CALLS: Final[dict[str, Callable[[Any, Task], Any]]] = {EMBEDDINGS: _embed, RERANKERS: _rank}


if __name__ == "__main__":
    serve_requests(ModelWorker(*sys.argv[1:]).handle)
