"""The two built-in models as earlier releases offered them, run by `functions.encoders`."""

from __future__ import annotations

import unicodedata
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from elanus.functions.encoders.bert import BertNetwork, Floats, read_safetensors
from elanus.functions.encoders.bert import gelu as gelu
from elanus.functions.encoders.encoder import Encoder
from elanus.functions.encoders.encoder import PairScores as PairScores
from elanus.functions.encoders.encoder import SentenceEmbeddings as SentenceEmbeddings
from elanus.functions.encoders.model_files import VOCABULARY, fetch_snapshot, find_snapshot
from elanus.functions.encoders.names import BUILTINS, DEFAULT_EMBEDDING, DEFAULT_RERANKER, SAFETENSORS, PinnedWeights
from elanus.functions.encoders.repositories import open_cached
from elanus.functions.encoders.tokenizer import Tokenizer, build_wordpiece, read_vocabulary

EMBEDDING_REPOSITORY: Final = BUILTINS[DEFAULT_EMBEDDING].original.repository
LAYERS = 6
HEADS = 12
TOKENS_MAX = 256
PAIR_TOKENS_MAX = 512
WORD_CHARACTERS_MAX = 100
NORM_EPSILON = 1e-12
_DROPPED: Final = ("Mn", "Cc", "Cf", "Co", "Cs")
_IDEOGRAPHS: Final = (
    *((0x4E00, 0x9FFF), (0x3400, 0x4DBF), (0x20000, 0x2A6DF), (0x2A700, 0x2B73F), (0x2B740, 0x2B81F)),
    *((0x2B820, 0x2CEAF), (0xF900, 0xFAFF), (0x2F800, 0x2FA1F)),
)


def _weights(repository: str) -> PinnedWeights:
    for model in BUILTINS.values():
        if model.original.repository == repository:
            return model.original
    cached = open_cached(repository, "")
    return PinnedWeights(repository, cached.revision if cached else "", SAFETENSORS)


def cached_model(repository: str) -> Path | None:
    """Return the model's directory in the Hugging Face cache, or None if a file is missing. Uses no network."""
    return find_snapshot(_weights(repository))


def download_model(repository: str) -> Path:
    """Return the model's directory in the Hugging Face cache. Raises OSError if it cannot be downloaded."""
    return fetch_snapshot(_weights(repository))


def find_model() -> Path | None:
    """Return the embedding model's directory, or None if it has not been downloaded."""
    return cached_model(EMBEDDING_REPOSITORY)


def fetch_demo_model(tools: Any) -> Path | None:
    """Return the embedding model's directory, downloading it once. If that fails, say so and return None."""
    try:
        return download_model(EMBEDDING_REPOSITORY)
    except OSError as error:
        tools.console.print(str(error), markup=False, style="dim")
        return None


@dataclass(frozen=True)
class MiniLM:
    """A loaded model."""

    vocabulary: dict[str, int]
    weights: dict[str, Floats]

    @classmethod
    def load(cls, directory: Path) -> MiniLM:
        """Load the vocabulary and weights."""
        weights = read_safetensors(directory / SAFETENSORS)
        weights = {name.removeprefix("bert."): values for name, values in weights.items()}
        return cls(read_vocabulary(directory / VOCABULARY), weights)

    def embed(self, text: str) -> Floats:
        """Return the sentence's unit vector, with shape (384,)."""
        return self._embedder.embed([text]).reshape(-1)

    def score_pair(self, query: str, text: str) -> float:
        """Return the text's relevance to the query. If the pair is too long, the longer one is truncated."""
        return float(self._reranker.score(query, [text])[0])

    def tokens(self, text: str) -> list[int]:
        """Return the token ids between [CLS] and [SEP], truncated to `TOKENS_MAX`."""
        return self._tokenizer.encode([text])[0].ids

    @cached_property
    def _tokenizer(self) -> Tokenizer:
        return build_wordpiece(self.vocabulary, BUILTINS[DEFAULT_EMBEDDING].config)

    @cached_property
    def _embedder(self) -> Encoder:
        config = BUILTINS[DEFAULT_EMBEDDING].config
        return Encoder(config, self._tokenizer, BertNetwork(self.weights, config.architecture))

    @cached_property
    def _reranker(self) -> Encoder:
        config = BUILTINS[DEFAULT_RERANKER].config
        return Encoder(config, build_wordpiece(self.vocabulary, config), BertNetwork(self.weights, config.architecture))


def words_of(text: str) -> list[str]:
    """Split a text into lower-case words without accents. Each punctuation mark and ideograph is its own word."""
    words: list[str] = []
    fresh = True
    for character in unicodedata.normalize("NFD", text.lower()):
        category = unicodedata.category(character)
        if category[0] == "Z" or character in "\t\n\r":
            fresh = True
        elif category in _DROPPED or character == "\ufffd":
            continue
        elif category[0] == "P" or (character.isascii() and not character.isalnum()) or _is_ideograph(character):
            words.append(character)
            fresh = True
        elif fresh:
            words.append(character)
            fresh = False
        else:
            words[-1] += character
    return words


def _is_ideograph(character: str) -> bool:
    return any(first <= ord(character) <= last for first, last in _IDEOGRAPHS)
