"""Local models, which run in subprocesses: built-in ones, those of the hub or a directory, and plug-ins.

A model that Elanus runs itself (`functions.encoders`) has one process for queries and one of lower priority for
ingestion, so that a search waits neither behind an insert's batches nor for a core. Each takes as many calls at once
as there are cores. A plug-in need not be thread-safe, so its process takes one call at a time. Under concurrent calls,
it gets up to one more process for each read worker, as far as memory allows, or as many as the operator has set.

An entry point in the group `elanus.embeddings` is a callable that takes a list of texts and returns an array with one
vector per text. If it has a method `embed_queries`, that is used for query texts. One in `elanus.rerankers` takes a
query and a list of texts and returns a score per text, where larger is better. If the entry point is a class, it is
instantiated once, without arguments. An embedding model may have a class attribute `revision` or `version`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from importlib.metadata import EntryPoint, entry_points
from typing import Any, Final, NamedTuple, Protocol

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.base.errors import ElanusError, OverloadedError
from elanus.base.platform.interpreter import module_command
from elanus.base.process.subprocess_rpc import RESPONSE_S_MAX, START_S_MAX, CompanionError, RpcSubprocess
from elanus.base.runtime.core_reservation import available_cores
from elanus.base.runtime.error_isolation import isolate_errors
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import Events
from elanus.functions.encoders.config import Encoding
from elanus.functions.encoders.names import (
    BUILTINS,
    DEFAULT_EMBEDDING,
    DEFAULT_RERANKER,
    is_directory_name,
    is_hub_name,
    is_revision,
)
from elanus.functions.providers.allowlist import ProviderPolicy
from elanus.model.errors import FunctionUnavailableError, ProviderRefusedError, RequestError, TextRefusedError
from elanus.model.pooling import ASSUMED

EMBEDDINGS: Final = "elanus.embeddings"
RERANKERS: Final = "elanus.rerankers"
BATCH: Final = 32
"""Texts per message to a plug-in, so that a search need not wait behind a whole large insert."""
TEXTS_PER_CORE: Final = 128
"""The same for other models. Cores idle at the end of each message, so it is larger."""
INGESTION_NICENESS: Final = 10
MODELS_MAX: Final = 8
"""Beyond this many models, the least recently used are unloaded. Plug-ins and built-in models do not count."""
BUSY_MODELS_MAX: Final = 16
"""The limit while models are in use or still loading. A misspelt name thus unloads no model."""
RESOLUTIONS_MAX: Final = 2
"""Concurrent processes that look up the revision for a new function."""
WEIGHTS_SHARE: Final = 0.25
"""The share of the memory budget that models' files may have. Each of a model's two processes holds a copy.

The attention over one text may have as much. A plug-in gets another process only if all plug-ins then fit in as much.
"""
MISREAD_MODELS_MAX: Final = 256
BUILTIN_MODELS: Final[Mapping[tuple[str, str], str]] = {
    (EMBEDDINGS, DEFAULT_EMBEDDING): "elanus.functions.encoders.encoder:SentenceEmbeddings",
    (RERANKERS, DEFAULT_RERANKER): "elanus.functions.encoders.encoder:PairScores",
}
"""The built-in models, as `module:class` by (group, name)."""


class Task(msgspec.Struct, frozen=True, array_like=True):
    """A request to a local model. Without texts, it only fetches the model's files.

    `query` is for rerankers. `are_queries` and `prompt`, which replaces the model's own, are for embeddings.
    `dimension` is the field's, which chooses between a model's whole vectors and its truncated ones.
    """

    texts: list[str]
    query: str = ""
    are_queries: bool = False
    prompt: str | None = None
    dimension: int = 0


class ArrayReply(msgspec.Struct, frozen=True, array_like=True):
    """A serialized array: its shape, dtype and bytes. With a `refusal`, the model cannot be used.

    With `is_too_long`, the refusal is of one text. `differs_from_graph`: the export's own pooling gives other vectors.
    The reply to a task without texts has the `encoding` for a new function, its `pooling_source`, and the length that
    the model's authors chose, `model_tokens_max`. `unrecorded_pooling` is that of a function that records none.
    """

    shape: tuple[int, ...]
    dtype: str
    data: bytes
    refusal: str = ""
    engine: str = ""
    revision: str = ""
    model_bytes: int = 0
    is_too_long: bool = False
    differs_from_graph: bool = False
    encoding: Encoding = Encoding()
    pooling_source: str = ""
    model_tokens_max: int = 0
    unrecorded_pooling: str = ""


class ModelChoice(msgspec.Struct, frozen=True):
    """A local model as a function's parameters name it. `group` is `EMBEDDINGS` or `RERANKERS`."""

    group: str
    name: str
    revision: str = ""
    encoding: Encoding = Encoding()
    plugin_revision: str = ""


class ModelHost(Protocol):
    """The `LocalModels` of this process, or in a read worker those of the primary."""

    async def run(self, model: ModelChoice, task: Task) -> npt.NDArray[Any]: ...
    async def inspect(self, name: str, revision: str, encoding: Encoding) -> ArrayReply | None: ...
    async def read_plugin_revision(self, name: str) -> str: ...


@contextmanager
def blame_model(name: str) -> Iterator[None]:
    """Raise FunctionUnavailableError in place of a ValueError about the model's output."""
    try:
        yield
    except ValueError as error:
        raise FunctionUnavailableError(f"local model {name} gives a wrong answer: {error}") from None


@cache
def find_model(group: str, name: str) -> EntryPoint:
    """Return the entry point with this case-insensitive name. Raises RequestError if none is installed."""
    known = [EntryPoint(own, value, of) for (of, own), value in BUILTIN_MODELS.items() if of == group]
    known += entry_points(group=group)
    for one in known:
        if one.name.lower() == name.lower():
            return one
    names = ", ".join(sorted(one.name for one in known)) or "none"
    raise RequestError(
        f"no installed package brings the local model [{name}]; the entry points {group} are: {names}. "
        "Name a model on the Hugging Face hub as owner/model, and a directory by its absolute path"
    )


def resolve_name(group: str, name: str) -> tuple[str, bool]:
    """Return a model's canonical name and whether it is a plug-in. Raises RequestError if it can be no model."""
    try:
        entry_point = find_model(group, name)
    except RequestError:
        if is_hub_name(name) or is_directory_name(name):
            return name, False
        raise
    return entry_point.name, (group, entry_point.name) not in BUILTIN_MODELS


def may_be_encoder(name: str) -> bool:
    """Return whether the name has the form of a model that Elanus runs itself. Unlike `resolve_name`, reads no file."""
    return name.lower() in map(str.lower, BUILTINS) or is_hub_name(name) or is_directory_name(name)


class _ModelKey(NamedTuple):
    group: str
    name: str
    revision: str
    encoding: Encoding = Encoding()


@dataclass(slots=True)
class _RunningModel:
    """A model's processes. `size_bytes` is 0 until it has answered."""

    queries: RpcSubprocess
    ingestion: RpcSubprocess
    calls_in_flight: int = 0
    size_bytes: int = 0


@dataclass(slots=True)
class _RunningPlugin:
    """A plug-in's processes. `process_bytes` is the most memory that one has held after a call; 0 before the first."""

    processes: list[RpcSubprocess]
    process_bytes: int = 0


class LocalModels:
    """The local models of a server or of a cluster's process. Each subprocess starts on first use."""

    def __init__(
        self,
        runtime: Runtime,
        policy: ProviderPolicy,
        events: Events,
        count_read_workers: Callable[[], int] = lambda: 0,
        plugin_processes_max: int = 0,
    ) -> None:
        self._plugin_processes_max = plugin_processes_max
        self._runtime = runtime
        self._policy = policy
        self._events = events
        self._count_read_workers = count_read_workers
        self._bytes_max = int(WEIGHTS_SHARE * runtime.memory.limit_bytes)
        self._plugins: dict[_ModelKey, _RunningPlugin] = {}
        self._encoders: dict[_ModelKey, _RunningModel] = {}
        """Least recently used first."""
        self._resolutions = asyncio.Semaphore(RESOLUTIONS_MAX)
        self._misread: deque[tuple[str, str, str]] = deque(maxlen=MISREAD_MODELS_MAX)
        self._checked: set[tuple[str, str]] = set()

    def measure_memory(self) -> int:
        """Return the anonymous memory of the models' processes, in bytes."""
        encoders = [process for model in self._encoders.values() for process in (model.queries, model.ingestion)]
        plugins = [process for plugin in self._plugins.values() for process in plugin.processes]
        return sum(process.measure_memory() for process in (*encoders, *plugins))

    def list_misread(self) -> tuple[tuple[str, str, str], ...]:
        """Return the name, revision and pooling of each model whose export is known to pool in another way."""
        return tuple(self._misread)

    def check_pooling(self, models: Iterable[tuple[str, str]]) -> None:
        """Find out in the background, once, whether these names and revisions belong into `list_misread`."""
        for model in models:
            if model not in self._checked and len(self._checked) < MISREAD_MODELS_MAX:
                self._checked.add(model)
                self._runtime.tasks.spawn(self._check_pooling(*model), name="pooling of a local model")

    async def _check_pooling(self, name: str, revision: str) -> None:
        try:
            with isolate_errors(self._runtime.tasks, "pooling of a local model"):
                await self.inspect(name, revision, Encoding())
        except ElanusError as error:
            self._events.warning("model.not_checked", model=name, error=error.message)

    def _note_pooling(self, key: _ModelKey, reply: ArrayReply) -> None:
        model = (key.name, key.revision, key.encoding.pooling)
        if reply.differs_from_graph and model not in self._misread:
            self._misread.append(model)

    async def run(self, model: ModelChoice, task: Task) -> npt.NDArray[Any]:
        """Return the model's output, a float32 or int8 array with a row per text.

        Raises RequestError if the model is unknown, unusable or not allowed, and CompanionError or
        FunctionUnavailableError if it fails.
        """
        key, is_plugin = await self._resolve(_ModelKey(model.group, model.name, model.revision, model.encoding))
        with blame_model(key.name):
            if is_plugin:
                return await self._call_plugin(key, task, model.plugin_revision)
            return _to_array(await self._call_encoder(key, task), task)

    async def inspect(self, name: str, revision: str, encoding: Encoding) -> ArrayReply | None:
        """Fetch an embedding model, and return its revision and how a new function runs it.

        Return None for a plug-in, and for a built-in model that runs as usual.
        """
        key, is_plugin = await self._resolve(_ModelKey(EMBEDDINGS, name, revision, encoding))
        if is_plugin or (key.name in BUILTINS and encoding == Encoding()):
            return None
        async with self._resolutions:
            process = self._create_process(key)
            try:
                reply = await _request(process, key, Task([]))
                if key.revision:
                    self._note_pooling(key, reply)
                if reply.pooling_source == ASSUMED and not encoding.pooling:
                    note = (
                        "the model does not say how to pool its tokens; if not by their mean, set the parameter pooling"
                    )
                    self._events.warning("model.pooling_assumed", model=key.name, note=note)
                return reply
            finally:
                await process.close()

    async def _resolve(self, key: _ModelKey) -> tuple[_ModelKey, bool]:
        """Return the canonical key of an allowed model, and whether it is a plug-in."""
        if key in self._encoders:
            return key, False
        name, is_plugin = await self._runtime.compute.run_io(resolve_name, key.group, key.name)  # reads many files
        if is_plugin:
            return _ModelKey(key.group, name, ""), True
        if name not in BUILTINS:
            self._policy.check_local_model(name)
        if key.revision and not is_revision(key.revision):
            raise RequestError(f"revision [{key.revision}] is not a commit, branch or tag")
        return key._replace(name=name), False

    def _create_process(
        self, key: _ModelKey, niceness: int = 0, response_s_max: float = RESPONSE_S_MAX, concurrency: int = 1
    ) -> RpcSubprocess:
        arguments = (
            key.group,
            key.name,
            key.revision,
            *map(str, (self._bytes_max, niceness, *key.encoding, concurrency)),
        )
        command = module_command("elanus.functions.providers.worker", *arguments)
        name = f"local model {key.name}"
        return RpcSubprocess(
            self._runtime, name, command, response_s_max=response_s_max, is_stateless=True, concurrency=concurrency
        )

    async def read_plugin_revision(self, name: str) -> str:
        """Return the revision that an embedding plug-in declares; empty if it has none, or is no plug-in."""
        try:
            name, is_plugin = await self._runtime.compute.run_io(resolve_name, EMBEDDINGS, name)
            if not is_plugin:
                return ""
            key = _ModelKey(EMBEDDINGS, name, "")
            return (await _request(self._plugin_process(key), key, Task([]))).revision
        except RequestError, CompanionError:
            # It is unknown or does not load. The function's trial call says so.
            return ""

    def _plugin_process(self, key: _ModelKey) -> RpcSubprocess:
        """Return the plug-in's least busy process, which may be a new one."""
        if key not in self._plugins:
            self._plugins[key] = _RunningPlugin([self._create_process(key)])
        plugin = self._plugins[key]
        if all(process.count_pending() for process in plugin.processes) and self._may_add_process(plugin):
            plugin.processes.append(self._create_process(key))
        return min(plugin.processes, key=RpcSubprocess.count_pending)

    def _may_add_process(self, plugin: _RunningPlugin) -> bool:
        if self._plugin_processes_max:
            return len(plugin.processes) < self._plugin_processes_max
        if not plugin.process_bytes or len(plugin.processes) > self._count_read_workers():
            return False
        used_bytes = sum(len(other.processes) * other.process_bytes for other in self._plugins.values())
        return not self._bytes_max or used_bytes + plugin.process_bytes <= self._bytes_max

    async def _call_plugin(self, key: _ModelKey, task: Task, revision: str) -> npt.NDArray[Any]:
        arrays = []
        for start in range(0, len(task.texts), BATCH):  # A plug-in that is named like a hub model gets larger tasks.
            part = msgspec.structs.replace(task, texts=task.texts[start : start + BATCH])
            process = self._plugin_process(key)
            reply = await _request(process, key, part)
            plugin = self._plugins[key]
            plugin.process_bytes = max(plugin.process_bytes, process.measure_memory())
            if revision and reply.revision not in ("", revision):
                raise RequestError(
                    f"local model [{key.name}] cannot be used: its revision is {reply.revision}, and the function's is "
                    f"{revision}. Install that again, or, if the stored vectors still fit, alter the function's "
                    "parameter plugin_revision together with revision_is_equal=true"
                )
            arrays.append(_to_array(reply, part))
        return np.concatenate(arrays)

    async def _call_encoder(self, key: _ModelKey, task: Task) -> ArrayReply:
        model = self._encoders.pop(key, None)
        if model is None:
            if sum(other.calls_in_flight > 0 for other in self._encoders.values()) >= BUSY_MODELS_MAX:
                raise OverloadedError(f"{BUSY_MODELS_MAX} local models are in use; retry later")
            create = partial(self._create_process, key, concurrency=available_cores())
            model = _RunningModel(create(), create(INGESTION_NICENESS, START_S_MAX))
        self._encoders[key] = model
        is_ingestion = key.group == EMBEDDINGS and not task.are_queries
        model.calls_in_flight += 1
        try:
            await self._unload_idle(BUSY_MODELS_MAX)
            reply = await _request(model.ingestion if is_ingestion else model.queries, key, task)
            if not model.size_bytes:
                self._events.info("model.loaded", model=key.name, revision=reply.revision, engine=reply.engine)
                model.size_bytes = reply.model_bytes
            self._note_pooling(key, reply)
            await self._unload_idle(MODELS_MAX)
            return reply
        except ProviderRefusedError:
            raise
        except RequestError:
            if model.calls_in_flight == 1:
                await self._unload(key)
            raise
        finally:
            model.calls_in_flight -= 1

    async def _unload_idle(self, count_max: int) -> None:
        """Unload the least recently used models while there are too many, or their files are too large."""
        while True:
            models = {key: model for key, model in self._encoders.items() if key.revision or key.name not in BUILTINS}
            is_too_large = 0 < self._bytes_max < sum(model.size_bytes for model in models.values())
            idle = [key for key, model in models.items() if not model.calls_in_flight]
            if not idle or not (is_too_large or len(models) > count_max):
                return
            await self._unload(idle[0])

    async def _unload(self, key: _ModelKey) -> None:
        model = self._encoders.pop(key)
        try:
            await model.queries.close()
        finally:
            await model.ingestion.close()


async def _request(process: RpcSubprocess, key: _ModelKey, task: Task) -> ArrayReply:
    reply = msgspec.msgpack.decode(await process.call(msgspec.msgpack.encode(task)), type=ArrayReply)
    if reply.is_too_long:
        raise TextRefusedError(f"local model [{key.name}]: {reply.refusal}")
    if reply.refusal:
        raise RequestError(f"local model [{key.name}] cannot be used: {reply.refusal}")
    return reply


def _to_array(reply: ArrayReply, task: Task) -> npt.NDArray[Any]:
    if reply.shape[:1] != (len(task.texts),):
        raise ValueError(f"an array of shape {reply.shape} for {len(task.texts)} texts")
    return np.frombuffer(reply.data, reply.dtype).reshape(reply.shape)
