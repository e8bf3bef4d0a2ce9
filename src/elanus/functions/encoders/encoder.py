"""Embeds and scores texts: tokenizes them, runs the network on batches of similar length on all cores, and pools."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, Protocol

import numpy as np

from elanus.base.runtime.core_reservation import available_cores
from elanus.base.runtime.step_pool import SizedStep, StepPool
from elanus.functions.encoders import onnx_network
from elanus.functions.encoders.bert import BertNetwork, Floats, read_safetensors
from elanus.functions.encoders.config import GRAPH_POOLING, ModelConfig, TextTooLongError, UnusableModelError
from elanus.functions.encoders.model_files import ModelFiles, fetch_model
from elanus.functions.encoders.names import DEFAULT_EMBEDDING, DEFAULT_RERANKER
from elanus.functions.encoders.onnx_network import OnnxNetwork
from elanus.functions.encoders.tokenizer import TokenBatch, Tokenizer, Tokens, load_tokenizer

BATCH_TOKENS_MAX: Final = 256
"""Including padding. A larger batch is no faster on a CPU, and divides less evenly among threads."""
PADDING_TOKENS_MAX: Final = 8
"""More padding in a batch costs more than another call of the network."""
CONCURRENT_ATTENTION_MAX: Final = 4096**2
"""Bounds the squared lengths of the inputs that run at once, and so the memory of their attention scores."""
SHORT_TOKENS_MAX: Final = 512
"""A model that takes no longer texts needs so little memory for them that it may keep it."""
REFUSED_ATTENTION_FACTOR: Final = 3
"""A text is refused if its attention exceeds the usual limit this many times, which is most of the memory budget."""
SAME_COSINE_MIN: Final = 0.999
_SAMPLE_TEXT: Final = "A red fox crosses the quiet road at night."
_EPSILON: Final = 1e-12


class Network(Protocol):
    """A transformer. `engine` names the library that computes it."""

    engine: str

    def embed_tokens(self, batch: TokenBatch) -> Floats:
        """Return the last hidden states, with shape (inputs, tokens, width)."""
        ...

    def classify(self, batch: TokenBatch) -> Floats:
        """Return the logits, with shape (inputs, labels)."""
        ...


class Encoder:
    """A loaded embedding or reranking model. `dense_weights` has the tensors of each of its dense layers.

    `attention_bytes_max` limits the memory of the texts that run at once, in all threads' calls (0: no limit).
    """

    def __init__(
        self,
        config: ModelConfig,
        tokenizer: Tokenizer,
        network: Network,
        dense_weights: Sequence[Mapping[str, Floats]] = (),
        attention_bytes_max: int = 0,
    ) -> None:
        self._graph = network if isinstance(network, OnnxNetwork) and network.has_pooling else None
        attention_max = min(CONCURRENT_ATTENTION_MAX, config.fitting_tokens(attention_bytes_max) ** 2)
        self._tolerated_tokens = config.fitting_tokens(REFUSED_ATTENTION_FACTOR * attention_bytes_max)
        self._config = config
        self._tokenizer = tokenizer
        self._network = network
        self._dense_weights = dense_weights
        self._pool = StepPool(available_cores(), attention_max)
        self.engine = network.engine

    def embed(self, texts: Sequence[str], *, are_queries: bool = False, prompt: str | None = None) -> Floats:
        """Return a vector for each text. `prompt` replaces the one that the model puts before such texts."""
        if prompt is None:
            prompt = self._config.query_prompt if are_queries else self._config.document_prompt
        skipped_tokens = 0
        if prompt and not self._config.pools_prompt:
            skipped_tokens = len(self._tokenizer.encode([prompt])[0].ids) - 1  # without the closing separator
        inputs = self._tokenizer.encode([prompt + text for text in texts])
        return self._map_batches(inputs, partial(self._embed_batch, skipped_tokens))

    def score(self, query: str, texts: Sequence[str]) -> Floats:
        """Return each text's relevance to the query, as a logit. The longer part of a long pair is truncated."""
        logits = self._map_batches(self._tokenizer.encode(texts, query), self._network.classify)
        if logits.shape[1] != 1:
            raise UnusableModelError(f"it has {logits.shape[1]} labels, and a reranker has one")
        return logits[:, 0]

    @property
    def has_graph_pooling(self) -> bool:
        """Whether the model's ONNX export has its own pooling."""
        return self._graph is not None

    def differs_from_graph(self) -> bool:
        """Return whether the export has its own pooling, and this encoder's gives other vectors."""
        if self._graph is None or self._config.pooling == (GRAPH_POOLING,):
            return False
        batch = self._tokenizer.pad(self._tokenizer.encode([_SAMPLE_TEXT]))
        (own,), (authors,) = self._embed_batch(0, batch), self._graph.embed_texts(batch)
        if own.shape != authors.shape:
            return True
        return bool(own @ authors < SAME_COSINE_MIN * np.linalg.norm(own) * np.linalg.norm(authors))

    def _embed_batch(self, skipped_tokens: int, batch: TokenBatch) -> Floats:
        if self._config.pooling != (GRAPH_POOLING,):
            vectors = self._pool_and_project(skipped_tokens, batch)
        elif self._graph is not None:
            vectors = self._graph.embed_texts(batch)
        else:
            advice = "" if onnx_network.is_available() else f", and {onnx_network.RUNTIME_ADVICE}"
            raise UnusableModelError(f"the pooling {GRAPH_POOLING} needs an ONNX export with that output{advice}")
        if self._config.normalizes:
            vectors = vectors / np.linalg.norm(vectors, axis=1, keepdims=True).clip(min=_EPSILON)
        return vectors

    def _pool_and_project(self, skipped_tokens: int, batch: TokenBatch) -> Floats:
        hidden = self._network.embed_tokens(batch)
        mask = batch.attention_mask.astype(np.float32)
        mask[:, :skipped_tokens] = 0
        vectors = np.hstack([_pool(mode, hidden, mask) for mode in self._config.pooling])
        for layer, weights in zip(self._config.dense_layers, self._dense_weights, strict=True):
            vectors = vectors @ weights["linear.weight"].T + weights.get("linear.bias", 0)
            if layer.has_tanh:
                vectors = np.tanh(vectors)
        return vectors

    def _map_batches(self, inputs: Sequence[Tokens], compute: Callable[[TokenBatch], Floats]) -> Floats:
        """Return the rows that `compute` gives, in the order of the inputs."""
        lengths = [max(1, len(tokens.ids)) for tokens in inputs]
        if max(lengths) > self._tolerated_tokens:
            raise TextTooLongError(
                f"a text has {max(lengths)} tokens, and the memory budget allows {self._tolerated_tokens}; shorten it, "
                "give the function a lower max_tokens, or raise memory.limit (--memory)"
            )
        rows: dict[int, Floats] = {}

        def run_batch(positions: list[int]) -> None:
            batch = self._tokenizer.pad([inputs[position] for position in positions])
            rows.update(zip(positions, compute(batch), strict=True))

        batches = group_by_length(lengths)
        self._pool.run([SizedStep(partial(run_batch, batch), lengths[batch[0]] ** 2) for batch in batches])
        return np.stack([rows[position] for position in range(len(inputs))])


def group_by_length(lengths: Sequence[int]) -> list[list[int]]:
    """Return the positions of inputs in batches, longest first, so that little is padded and threads end together."""
    order = sorted(range(len(lengths)), key=lengths.__getitem__, reverse=True)
    batches: list[list[int]] = []
    width = padding = 0  # of the last batch, in tokens
    for position in order:
        padding += width - lengths[position]
        if not batches or padding > PADDING_TOKENS_MAX or (len(batches[-1]) + 1) * width > BATCH_TOKENS_MAX:
            batches.append([])
            width, padding = lengths[position], 0
        batches[-1].append(position)
    return batches


def _pool(mode: str, hidden: Floats, mask: Floats) -> Floats:
    """Reduce (inputs, tokens, width) to (inputs, width) over the tokens whose mask is 1."""
    inputs = np.arange(len(hidden))
    positions = mask * np.arange(1, mask.shape[1] + 1, dtype=np.float32)
    if mode == "cls":
        return np.asarray(hidden[inputs, mask.argmax(axis=1)])
    if mode == "lasttoken":
        return np.asarray(hidden[inputs, positions.argmax(axis=1)])
    if mode == "max":
        return np.asarray(hidden.max(axis=1, where=mask[:, :, None] > 0, initial=-np.inf))
    weights = positions if mode == "weightedmean" else mask
    divisor = np.maximum(weights.sum(axis=1, keepdims=True), 1)
    if mode == "mean_sqrt_len_tokens":
        divisor = np.sqrt(divisor)
    return np.asarray(np.einsum("it,itw->iw", weights, hidden) / divisor)


def load_encoder(files: ModelFiles, attention_bytes_max: int = 0) -> Encoder:
    """Load a model. Raises UnusableModelError if one of its files is damaged or of an unknown form."""
    config, weights = files.config, files.paths[files.weights]
    try:
        network: Network
        if weights.suffix == ".onnx":
            network = OnnxNetwork(weights, keeps_memory=config.tokens_max <= SHORT_TOKENS_MAX)
        else:
            network = BertNetwork(read_safetensors(weights, copies=files.may_change), config.architecture)
        tokenizer = load_tokenizer(files.paths[files.tokenizer], config)
        dense_weights = [read_safetensors(files.paths[layer.weights], copies=True) for layer in config.dense_layers]
    except OSError, MemoryError, UnusableModelError:
        raise
    except Exception as error:  # The errors of ONNX Runtime and tokenizers have no narrower base class.
        raise UnusableModelError(f"its {files.weights} or {files.tokenizer} cannot be loaded: {error}") from error
    return Encoder(config, tokenizer, network, dense_weights, attention_bytes_max)


class SentenceEmbeddings:
    """The built-in embedding model, in the form of a plug-in."""

    def __init__(self) -> None:
        self._encoder = load_encoder(fetch_model(DEFAULT_EMBEDDING))

    def __call__(self, texts: Sequence[str]) -> Floats:
        """Return a unit vector for each text, with shape (texts, 384)."""
        return self._encoder.embed(texts)


class PairScores:
    """The built-in reranker, in the form of a plug-in."""

    def __init__(self) -> None:
        self._encoder = load_encoder(fetch_model(DEFAULT_RERANKER))

    def __call__(self, query: str, texts: Sequence[str]) -> Floats:
        """Return relevance scores, from about 10 for a text that answers the query to -11 for an unrelated one."""
        return self._encoder.score(query, texts) if texts else np.empty(0, np.float32)
