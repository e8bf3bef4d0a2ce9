"""The common interface to local and remote models for embedding and reranking.

Texts are sent in batches within the model's limits (`batches`), several concurrently. Every response is validated: one
finite vector of the field's dimension per text, or one score per text.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.limits import MIB
from elanus.base.parse_int import parse_int64
from elanus.base.runtime.core_reservation import available_cores
from elanus.base.runtime.interfaces import Compute, Runtime
from elanus.base.runtime.offload import BYTE_US, run_or_offload
from elanus.base.telemetry.events import QUIET, Events
from elanus.functions.encoders.config import GRAPH_POOLING, POOLING_MODES, Encoding
from elanus.functions.parameters import Parameters, lowercase_keys
from elanus.functions.providers import embedding, rerank
from elanus.functions.providers.allowlist import ProviderPolicy
from elanus.functions.providers.batches import (
    BatchLimits,
    BatchTooLargeError,
    may_concern_text,
    plan_batches,
    split_on_refusal,
)
from elanus.functions.providers.endpoint import ProviderConfig
from elanus.functions.providers.local import (
    BATCH,
    EMBEDDINGS,
    RERANKERS,
    TEXTS_PER_CORE,
    LocalModels,
    ModelChoice,
    ModelHost,
    Task,
    blame_model,
    may_be_encoder,
)
from elanus.functions.providers.query_cache import QueryEmbeddingCache
from elanus.functions.providers.responses import (
    Scores,
    Vectors,
    as_scores,
    as_vectors,
    validate_scores,
    validate_vectors,
)
from elanus.functions.providers.retries import (
    ProviderCalls,
    ProviderFailedError,
    ProviderLimitError,
    ProviderTimeoutError,
    run_bounded,
)
from elanus.model import pooling, prompts
from elanus.model.columns import NUMPY_DTYPES, Column
from elanus.model.errors import (
    REFUSED_ROW_TEXT,
    FunctionUnavailableError,
    ProviderRefusedError,
    RequestError,
    TextRefusedError,
)
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType

LOCAL: Final = "local"
REVISION: Final = "revision"
PLUGIN_REVISION: Final = "plugin_revision"
"""Not `REVISION`, of which a plug-in's function of release 0.4.0 may have any value."""
INGESTION_PROMPT: Final = prompts.INGESTION_PROMPT
SEARCH_PROMPT: Final = prompts.SEARCH_PROMPT
EMBEDDING_PROVIDERS: Final = (*embedding.FORMS, LOCAL)
RANKING_PROVIDERS: Final = (*rerank.FORMS, LOCAL)
_SERVE_OPENAI_API: Final = {"ollama": "http://127.0.0.1:11434/v1", "vllm": "http://127.0.0.1:8000/v1"}
"""Model servers that users take for providers, and their usual addresses."""
PROBE_TEXT: Final = "check"
"""A text that every model accepts."""
TOKENS_MIN: Final = 3
"""The least `max_tokens`: one token between the two that a tokenizer adds."""
FINISHED_BYTES_MAX: Final = 128 * MIB
"""The size of the cache of finished batches."""


@dataclass(frozen=True, slots=True)
class _ModelContext:
    """Resources shared by models. `at_once` is the number of concurrent batches per request.

    `finished` holds the finished batches of requests that are running or have failed, so that a client's retry neither
    pays for them again nor spends its rate limit on them.
    """

    compute: Compute
    query_cache: QueryEmbeddingCache
    at_once: int
    finished: QueryEmbeddingCache
    batch_limits: BatchLimits
    is_paused: Callable[[], bool]


@dataclass(frozen=True, slots=True)
class Embedder:
    """An embedding model for one field.

    `identity` distinguishes it from other models in the query cache. `call` embeds one batch of texts, given whether
    they are queries. A batch has at most `batch` texts and about `tokens_max` tokens (0: no limit).
    """

    context: _ModelContext
    identity: Hashable
    field: FieldSchema
    batch: int
    call: Callable[[list[str], bool], Awaitable[Vectors]]
    tokens_max: int = 0

    async def embed(self, texts: pa.Array, *, are_queries: bool = False) -> Vectors:
        """Return a vector for each text, in the field's storage type. Duplicate texts are embedded once."""
        return np.asarray((await self._embed(texts, are_queries=are_queries, skips=False)).values)

    async def embed_accepted(self, texts: pa.Array) -> Column:
        """Like `embed`, but return a null for each text that the provider refuses although it accepts `PROBE_TEXT`."""
        return await self._embed(texts, are_queries=False, skips=True)

    async def _embed(self, texts: pa.Array, *, are_queries: bool, skips: bool) -> Column:
        compute = self.context.compute
        distinct = await run_or_offload(compute, BYTE_US * texts.nbytes, pc.dictionary_encode, texts)
        words = distinct.dictionary
        vectors: Vectors = np.empty((len(words), self.field.dimension), NUMPY_DTYPES[self.field.data_type])

        finished = self.context.finished
        keys: list[Hashable] = []
        accepted = np.ones(len(words), np.bool_)

        async def skip(position: int) -> None:
            await self._probe()
            vectors[position], accepted[position] = 0, False

        async def fill(part: slice) -> None:
            batch = words[part].to_pylist()
            key = (self.identity, are_queries, hashlib.sha256(msgspec.msgpack.encode(batch)).digest())
            found = finished.find(key)
            if found is None:
                try:
                    found = await (
                        self._call_once(batch, are_queries=True) if are_queries else self._call_or_halve(batch)
                    )
                except ProviderRefusedError as refusal:
                    if len(batch) == 1 and may_concern_text(refusal) and not skips:
                        await self._name_refused(refusal, texts, batch[0], are_queries=are_queries)
                    raise
                finished.keep(key, found, "")
            vectors[part] = found
            keys.append(key)

        parts = plan_batches(words, self.batch, self.tokens_max)
        await run_bounded(
            len(parts),
            self.context.at_once,
            lambda number: split_on_refusal(fill, parts[number], skip if skips else None),
        )
        for key in keys:
            finished.discard(key)
        column = Column(vectors, None if accepted.all() else accepted)
        if len(words) == len(texts):
            return column
        positions, size = np.asarray(distinct.indices), vectors[:1].nbytes * len(texts)
        return await run_or_offload(compute, BYTE_US * size, column.take, positions)

    async def _call_once(self, batch: list[str], *, are_queries: bool = False) -> Vectors:
        if self.context.is_paused():
            raise FunctionUnavailableError("an embedded store calls no model while it has no client")
        return await self.call(batch, are_queries)

    async def _probe(self) -> None:
        """Raise unless the model accepts `PROBE_TEXT`. A wrong parameter or an outage fails just as a wrong text."""
        await self._call_once([PROBE_TEXT])

    async def _name_refused(
        self, refusal: ProviderRefusedError, texts: pa.Array, text: str, *, are_queries: bool
    ) -> None:
        """Raise TextRefusedError with the first position of a refused text, unless that would say nothing more.

        A client may skip a row that is named, so this raises the probe's error instead if that fails too.
        """
        position = pc.index(texts, pa.scalar(text, texts.type)).as_py()
        if are_queries and len(texts) > 1:
            raise TextRefusedError(f"{refusal.message} (for the text of query {position})") from None
        if not are_queries and text != PROBE_TEXT:
            await self._probe()
            raise TextRefusedError(refusal.message + REFUSED_ROW_TEXT.format(position)) from None

    async def _call_or_halve(self, batch: list[str]) -> Vectors:
        """Embed documents. Raises BatchTooLargeError if a model that works cannot take so many now."""
        limits = self.context.batch_limits
        has_met_limit = False
        while limits.allows(self.identity, len(batch)):
            try:
                return await self._call_or_blame(batch)
            except (ProviderTimeoutError, ProviderLimitError) as error:
                if len(batch) == 1:
                    raise
                # A limit on requests may end between the batch and the probe, so the batch gets a second chance.
                is_too_large = has_met_limit or isinstance(error, ProviderTimeoutError)
                has_met_limit = True
            # If a concurrent batch has lowered the limit, a second probe would only wait behind its halves.
            if limits.allows(self.identity, len(batch)):
                await self._probe()
                if is_too_large:
                    limits.halve(self.identity, len(batch))
        raise BatchTooLargeError(f"the model cannot take {len(batch)} texts at once")

    async def _call_or_blame(self, batch: list[str]) -> Vectors:
        """Embed documents. A server error is a refusal of the batch if the provider keeps embedding another text."""
        for _ in range(2 if len(batch) == 1 else 1):  # An outage may end between a text's failure and the probe.
            try:
                return await self._call_once(batch)
            except ProviderFailedError as error:
                if batch == [PROBE_TEXT]:
                    raise
                message = error.message
            await self._probe()
        raise TextRefusedError(message)

    async def embed_queries(self, texts: pa.Array) -> Vectors:
        """Embed query texts through the cache, so that a cached text always gets the same vector."""
        words, cached = texts.to_pylist(), self.context.query_cache
        known = {word: vector for word in words if (vector := cached.find((self.identity, word))) is not None}
        missing = [word for word in dict.fromkeys(words) if word not in known]
        if missing:
            vectors = await self.embed(pa.array(missing, pa.large_string()), are_queries=True)
            for word, vector in zip(missing, vectors, strict=True):
                known[word] = vector
                cached.keep((self.identity, word), vector, word)
        return np.stack([known[word] for word in words])


@dataclass(frozen=True, slots=True)
class RerankModel:
    """A model that scores the relevance of texts to a query. `call` scores one batch for one query."""

    context: _ModelContext
    batch: int
    call: Callable[[str, list[str]], Awaitable[Scores]]

    async def scores(self, queries: Sequence[str], counts: Sequence[int], texts: pa.Array) -> Scores:
        """Return a score for each text, where larger is better. `counts` are the numbers of texts per query."""
        scores = np.empty(len(texts), np.float32)
        parts: list[tuple[str, slice]] = []
        begin = 0
        for query, count in zip(queries, counts, strict=True):
            end = begin + count
            parts += [(query, slice(at, min(at + self.batch, end))) for at in range(begin, end, self.batch)]
            begin = end

        async def fill(query: str, part: slice) -> None:
            scores[part] = await self.call(query, texts[part].to_pylist())

        async def score(number: int) -> None:
            query, part = parts[number]
            await split_on_refusal(partial(fill, query), part)

        await run_bounded(len(parts), self.context.at_once, score)
        return scores


class Models:
    """The factory of a process's models. `within_s` and `calls_max` are passed to `ProviderCalls`.

    `local` runs the local models; by default, subprocesses of this process do.
    """

    def __init__(
        self,
        runtime: Runtime,
        allowance: ProviderPolicy | None = None,
        within_s: float = 30.0,
        calls_max: int = 8,
        events: Events = QUIET,
        local: ModelHost | None = None,
    ) -> None:
        self._clock = runtime.clock
        self._allowance = allowance or ProviderPolicy()
        self._calls = ProviderCalls(runtime, within_s, calls_max)
        self.local = local or LocalModels(runtime, self._allowance, events)
        self.is_paused = False
        """Whether embedding fails as unavailable, so that background work costs nothing while no user is there."""
        # One request gets half of the call slots, so that a large insert does not block searches.
        self._remote_context = _ModelContext(
            runtime.compute,
            QueryEmbeddingCache(runtime.memory),
            max(1, calls_max // 2),
            QueryEmbeddingCache(runtime.memory, FINISHED_BYTES_MAX),
            BatchLimits(runtime.clock),
            lambda: self.is_paused,
        )
        self._local_context = replace(self._remote_context, at_once=1)

    def embedder(self, params: Mapping[str, str], field: FieldSchema) -> Embedder:
        """Return the embedding model that the parameters configure. Raises RequestError if they are invalid."""
        provider, dimension = embedding_provider(params), requested_dimension(params, field)
        identity = (field.data_type, field.dimension, *sorted(params.items()))
        if provider == LOCAL:
            return Embedder(
                self._local_context, identity, field, self._local_batch(params), self._embed_here(params, field)
            )
        if field.data_type is DataType.INT8_VECTOR and provider not in embedding.GIVES_INT8:
            raise RequestError(
                "embedding model output and field type mismatch, model output is FloatVector, field type is Int8Vector"
            )
        config, output = ProviderConfig(provider, params, self._allowance), embedding.Output(field.data_type, dimension)
        form = embedding.FORMS[provider](config, output, self._clock)
        endpoint = form.endpoint
        applies_prompts = prompts.are_applied(params)

        async def call(texts: list[str], are_queries: bool) -> Vectors:
            prompt = config.params.text(SEARCH_PROMPT if are_queries else INGESTION_PROMPT) if applies_prompts else ""
            post = endpoint.post(form.body([prompt + text for text in texts], are_queries))
            return await self._calls.call(
                endpoint.provider, post, lambda decode: as_vectors(form.rows(decode), len(texts), field)
            )

        return Embedder(self._remote_context, identity, field, endpoint.batch, call, endpoint.tokens_max)

    @cached_property
    def _cores(self) -> int:
        return available_cores()

    def _local_batch(self, params: Mapping[str, str]) -> int:
        if may_be_encoder(Parameters(params).text("model_name")):
            return TEXTS_PER_CORE * self._cores
        return BATCH

    def _embed_here(
        self, params: Mapping[str, str], field: FieldSchema
    ) -> Callable[[list[str], bool], Awaitable[Vectors]]:
        name, revision = Parameters(params).text("model_name"), Parameters(params).text(REVISION)
        plugin_revision = Parameters(params).text(PLUGIN_REVISION)
        encoding = read_encoding(params) if pooling.is_recorded(params) else Encoding()
        model = ModelChoice(EMBEDDINGS, name, revision, encoding, plugin_revision)

        async def call(texts: list[str], are_queries: bool) -> Vectors:
            prompt = lowercase_keys(params).get(SEARCH_PROMPT if are_queries else INGESTION_PROMPT)
            task = Task(texts, are_queries=are_queries, prompt=prompt, dimension=field.dimension)
            vectors = await self.local.run(model, task)
            with blame_model(name):
                return validate_vectors(vectors, field)

        return call

    def reranker(self, params: Mapping[str, str]) -> RerankModel:
        """Return the reranking model that the parameters configure. Raises RequestError if they are invalid."""
        provider = ranking_provider(params)
        if provider == LOCAL:
            return RerankModel(self._local_context, self._local_batch(params), self._local_reranker(params))
        form = rerank.FORMS[provider](ProviderConfig(provider, params, self._allowance))
        endpoint = form.endpoint

        async def call(query: str, texts: list[str]) -> Scores:
            post = endpoint.post(form.body(query, texts))
            return await self._calls.call(
                endpoint.provider, post, lambda decode: as_scores(form.scores(decode), len(texts))
            )

        return RerankModel(self._remote_context, endpoint.batch, call)

    def _local_reranker(self, params: Mapping[str, str]) -> Callable[[str, list[str]], Awaitable[Scores]]:
        name, revision = Parameters(params).text("model_name"), Parameters(params).text(REVISION)

        async def call(query: str, texts: list[str]) -> Scores:
            scores = await self.local.run(ModelChoice(RERANKERS, name, revision), Task(texts, query))
            with blame_model(name):
                return validate_scores(scores)

        return call


def read_encoding(params: Mapping[str, str]) -> Encoding:
    """Return the pooling and the length that a local model's parameters name. Raises RequestError."""
    parameters = Parameters(params)
    modes = parameters.text(pooling.POOLING).lower()
    if modes not in ("", GRAPH_POOLING) and not set(modes.split(",")) <= set(POOLING_MODES.values()):
        choices = "/".join((GRAPH_POOLING, *POOLING_MODES.values()))
        raise RequestError(f"[{pooling.POOLING} param's value: {modes}] is invalid, only supports [{choices}]")
    tokens_max = parameters.count(pooling.MAX_TOKENS, TOKENS_MIN) if parameters.text(pooling.MAX_TOKENS) else 0
    if 0 < tokens_max < TOKENS_MIN:
        raise RequestError(f"[{pooling.MAX_TOKENS} param's value: {tokens_max}] must be at least {TOKENS_MIN}")
    return Encoding(modes, tokens_max)


def embedding_provider(params: Mapping[str, str]) -> str:
    """Return a function's embedding provider. Raises RequestError if it is missing or unknown."""
    provider = Parameters(params).text("provider").lower()
    if not provider:
        raise RequestError("the text embedding service provider parameter:[provider] was not found")
    if provider not in EMBEDDING_PROVIDERS:
        known = ", ".join(EMBEDDING_PROVIDERS)
        message = f"unsupported text embedding service provider: [{provider}] , list of supported [{known}]"
        if url := _SERVE_OPENAI_API.get(provider):
            message += f"; for {provider}, use the provider openai with its address as the url, such as {url}"
        raise RequestError(message)
    return provider


def ranking_provider(params: Mapping[str, str]) -> str:
    """Return a reranker's provider. Raises RequestError if it is missing or unknown."""
    provider = Parameters(params).text("provider")
    if not provider:
        raise RequestError("lost rerank params:provider ")
    if provider.lower() not in RANKING_PROVIDERS:
        raise RequestError(f"unknown rerank model provider:{provider}")
    return provider.lower()


def requested_dimension(params: Mapping[str, str], field: FieldSchema) -> int:
    """Return the `dim` parameter, or 0 for the model's default. Raises RequestError if it is not the field's."""
    text = Parameters(params).text("dim", "0")
    dimension = parse_int64(text)
    if dimension is None or dimension < 0:
        raise RequestError(f"dimension [{text}] provided in Function params is not a valid int")
    if dimension not in (0, field.dimension):
        raise RequestError(
            f"function output field:[{field.name}]'s dimension [{field.dimension}] does not match the dimension "
            f"[{text}] provided in Function params"
        )
    return dimension
