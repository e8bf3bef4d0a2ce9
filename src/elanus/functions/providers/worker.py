"""The subprocess of a local model, which `local` starts with the arguments of `main`.

The model is loaded on the first message, so that a loading error can be returned to a caller.
"""

from __future__ import annotations

import os
import sys
from dataclasses import replace
from enum import Enum
from functools import cached_property
from inspect import getattr_static
from typing import Any, Final

import msgspec
import numpy as np

from elanus.base.limits import MIB
from elanus.base.platform import SYSTEM
from elanus.base.process.malloc_tuning import ARENAS, release_memory
from elanus.base.process.subprocess_rpc import serve_requests
from elanus.base.runtime.thread_pools import thread_lock
from elanus.functions.encoders.config import GRAPH_POOLING, Encoding, TextTooLongError, UnusableModelError
from elanus.functions.encoders.encoder import Encoder, load_encoder
from elanus.functions.encoders.model_files import ModelFiles, fetch_model
from elanus.functions.providers.local import RERANKERS, ArrayReply, Task, find_model, resolve_name
from elanus.model import pooling

HEAP_BLOCK_BYTES_MAX: Final = 32 * MIB
"""More than the attention scores of 512 tokens, which would otherwise be mapped afresh for each layer."""
TRIMMED_CHARACTERS_MIN: Final = 1000
"""After a task with this much text, freed memory goes back to the OS."""


class ModelWorker:
    """Runs a local model: takes a `Task` and returns an `ArrayReply`.

    `bytes_max` limits the size of its files, and the memory of its attention. Thread-safe, except for a plug-in.
    """

    def __init__(
        self, group: str, name: str, revision: str = "", bytes_max: int = 0, encoding: Encoding | None = None
    ) -> None:
        self._encoding = encoding or Encoding()
        self._group = group
        self._name = name
        self._revision = revision
        self._bytes_max = bytes_max
        self._loading = thread_lock()

    def handle(self, message: bytes) -> bytes:
        """Handle one encoded task and return the encoded result."""
        task = msgspec.msgpack.decode(message, type=Task)
        try:
            reply = self._run_encoder(task) if self._entry_point is None else self._run_plugin(task)
        except UnusableModelError as error:
            reply = _to_reply([], refusal=str(error))
        except TextTooLongError as error:
            reply = _to_reply([], refusal=str(error), is_too_long=True)
        return msgspec.msgpack.encode(reply)

    @cached_property
    def _entry_point(self) -> Any:
        """A plug-in's class or function; None for another model."""
        name, is_plugin = resolve_name(self._group, self._name)
        return find_model(self._group, name).load() if is_plugin else None

    @cached_property
    def _plugin(self) -> Any:
        return self._entry_point() if isinstance(self._entry_point, type) else self._entry_point

    @property
    def _plugin_revision(self) -> str:
        """What the class declares, which is known without loading its weights or running a property."""
        for name in ("revision", "version"):
            declared: Any = getattr_static(self._entry_point, name, None)
            if issubclass(type(declared), Enum):  # `isinstance` would evaluate a lazy proxy.
                declared = declared.value
            if issubclass(type(declared), str | int):
                return str(declared)
        return ""

    @cached_property
    def _files(self) -> ModelFiles:
        name, _ = resolve_name(self._group, self._name)
        return fetch_model(name, self._revision, is_reranker=self._group == RERANKERS, bytes_max=self._bytes_max)

    @property
    def _default_tokens_max(self) -> int:
        """The model's own length, or less if the attention over that would exceed the memory limit."""
        config = self._files.config
        return min(config.tokens_max, config.fitting_tokens(self._bytes_max))

    @cached_property
    def _encoder(self) -> Encoder:
        config, encoding = self._files.config, self._encoding
        if self._group == RERANKERS:  # No stored value depends on where its texts are cut.
            encoding = Encoding(tokens_max=self._default_tokens_max)
        encoder = load_encoder(replace(self._files, config=config.with_encoding(encoding)), self._bytes_max)
        release_memory()
        return encoder

    @cached_property
    def _differs_from_graph(self) -> bool:
        return self._group != RERANKERS and self._encoder.differs_from_graph()

    def _propose_encoding(self) -> ArrayReply:
        """Return how a new function runs the model, and where the model names that pooling."""
        config = self._files.config
        modes, source = ",".join(config.pooling), pooling.MODULES if config.names_pooling else pooling.ASSUMED
        if self._encoder.has_graph_pooling:
            modes, source = GRAPH_POOLING, pooling.GRAPH
        requested_tokens = self._encoding.tokens_max or self._default_tokens_max
        tokens_max = config.with_encoding(Encoding(tokens_max=requested_tokens)).tokens_max
        return _to_reply(
            [],
            revision=self._files.revision,
            encoding=Encoding(modes, tokens_max),
            pooling_source=source,
            model_tokens_max=config.tokens_max,
            unrecorded_pooling=",".join(config.pooling),
            differs_from_graph=self._differs_from_graph,
        )

    def _run_plugin(self, task: Task) -> ArrayReply:
        if self._group == RERANKERS:
            return _to_reply(self._plugin(task.query, task.texts))
        if not task.texts:
            return _to_reply([], revision=self._plugin_revision)
        embed = getattr(self._plugin, "embed_queries", self._plugin) if task.are_queries else self._plugin
        return _to_reply(embed([(task.prompt or "") + text for text in task.texts]), revision=self._plugin_revision)

    def _run_encoder(self, task: Task) -> ArrayReply:
        with self._loading:
            files, encoder, differs_from_graph = self._files, self._encoder, self._differs_from_graph
        if not task.texts:
            return self._propose_encoding()
        if self._group == RERANKERS:
            values = encoder.score(task.query, task.texts)
        else:
            values = encoder.embed(task.texts, are_queries=task.are_queries, prompt=task.prompt)
            if 0 < task.dimension == files.config.truncated_dimension:
                values = values[:, : task.dimension]
        if sum(map(len, task.texts)) >= TRIMMED_CHARACTERS_MIN:
            release_memory()
        return _to_reply(
            values,
            engine=encoder.engine,
            revision=files.revision,
            model_bytes=files.size_bytes,
            differs_from_graph=differs_from_graph,
        )


def _to_reply(output: Any, **details: Any) -> ArrayReply:
    values = np.ascontiguousarray(output)
    if values.dtype != np.int8:
        values = values.astype("<f4")
    return ArrayReply(values.shape, values.dtype.str, values.tobytes(), **details)


def main(
    group: str,
    name: str,
    revision: str = "",
    bytes_max: str = "0",
    niceness: str = "0",
    modes: str = "",
    tokens_max: str = "0",
    concurrency: str = "1",
) -> None:
    """Serve one model until standard input ends."""
    os.environ.setdefault("HF_HUB_DISABLE_PROGRESS_BARS", "1")  # Standard error is the server's log.
    if int(niceness):
        SYSTEM.lower_process_priority(int(niceness))
    if int(concurrency) > 1:
        SYSTEM.limit_heap(ARENAS, HEAP_BLOCK_BYTES_MAX)  # Or each thread would keep the memory of its largest batch.
    worker = ModelWorker(group, name, revision, int(bytes_max), Encoding(modes, int(tokens_max)))
    serve_requests(worker.handle, int(concurrency))


if __name__ == "__main__":
    main(*sys.argv[1:])
