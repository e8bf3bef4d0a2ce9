"""Two small MiniLM models in pure NumPy: all-MiniLM-L6-v2 for embeddings and ms-marco-MiniLM-L6-v2 for reranking.

They need neither torch nor a tokenizer library, and a sentence takes on the order of ten milliseconds. The network is a
six-layer BERT (Devlin et al. 2018). A sentence embedding is the normalized mean of its token vectors (Reimers and
Gurevych 2019); a (query, text) pair is scored from its first token. Tokenization is WordPiece (Schuster and Nakajima
2012), longest match first.

sentence-transformers is not used because it installs torch, and ONNX Runtime because it needs a second, converted copy
of the weights and a tokenizer library. A user who has either can plug it in as a local model.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt
from threadpoolctl import threadpool_limits

EMBEDDING_REPOSITORY: Final = "sentence-transformers/all-MiniLM-L6-v2"
_FILES: Final = ("vocab.txt", "model.safetensors")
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

Floats = npt.NDArray[np.float32]


class SentenceEmbeddings:
    """The built-in model for the entry point group `elanus.embeddings`."""

    def __init__(self) -> None:
        self._model = MiniLM.load(download_model(EMBEDDING_REPOSITORY))

    def __call__(self, texts: Sequence[str]) -> Floats:
        """Return a unit vector for each text, with shape (texts, 384)."""
        return np.stack([self._model.embed(text) for text in texts])


class PairScores:
    """The built-in model for the entry point group `elanus.rerankers`."""

    def __init__(self) -> None:
        self._model = MiniLM.load(download_model("cross-encoder/ms-marco-MiniLM-L6-v2"))

    def __call__(self, query: str, texts: Sequence[str]) -> Floats:
        """Return relevance scores, from about 10 for a text that answers the query to -11 for an unrelated one."""
        return np.array([self._model.score_pair(query, text) for text in texts], np.float32)


def cached_model(repository: str) -> Path | None:
    """Return the model's directory in the Hugging Face cache, or None if a file is missing. Uses no network."""
    from huggingface_hub import try_to_load_from_cache

    paths = [try_to_load_from_cache(repository, name) for name in _FILES]
    return Path(str(paths[0])).parent if all(isinstance(path, str) for path in paths) else None


def download_model(repository: str) -> Path:
    """Return the model's directory in the Hugging Face cache. The first call downloads it, with a progress bar.

    Raises OSError if the download fails.
    """
    from huggingface_hub import snapshot_download

    try:
        return cached_model(repository) or Path(snapshot_download(repository, allow_patterns=list(_FILES)))
    except Exception as error:  # The hub's HTTP library, and so its errors, differ between versions.
        raise OSError(f"cannot download {repository} from the Hugging Face hub: {error}") from error


@dataclass(frozen=True)
class MiniLM:
    """A loaded model."""

    vocabulary: dict[str, int]
    weights: dict[str, Floats]

    @classmethod
    def load(cls, directory: Path) -> MiniLM:
        """Load the vocabulary and weights, and limit this process's BLAS to one thread.

        The matrices are small, and on a busy machine several threads that wait for each other take fifty times as long.
        """
        threadpool_limits(1, "blas")
        words = (directory / "vocab.txt").read_text(encoding="utf-8").split("\n")
        weights = read_safetensors(directory / "model.safetensors")
        return cls(
            {word: number for number, word in enumerate(words)},
            {name.removeprefix("bert."): values for name, values in weights.items()},
        )

    def embed(self, text: str) -> Floats:
        """Return the sentence's unit vector, with shape (384,)."""
        tokens = self.tokens(text)
        mean = self._hidden(tokens, len(tokens)).mean(axis=0)
        return np.asarray(mean / np.linalg.norm(mean), dtype=np.float32)

    def score_pair(self, query: str, text: str) -> float:
        """Return the text's relevance to the query. If the pair is too long, the longer one is truncated."""
        first, second, free = self._numbers(query), self._numbers(text), PAIR_TOKENS_MAX - 3
        first = first[: max(free - len(second), (free + 1) // 2)]
        second = second[: free - len(first)]
        begin, end = self.vocabulary["[CLS]"], self.vocabulary["[SEP]"]
        hidden = self._hidden([begin, *first, end, *second, end], len(first) + 2)
        pooled = np.tanh(self._linear("pooler.dense", hidden[0]))
        return float(self._linear("classifier", pooled)[0])

    def tokens(self, text: str) -> list[int]:
        """Return the token ids between [CLS] and [SEP], truncated to `TOKENS_MAX`."""
        return [self.vocabulary["[CLS]"], *self._numbers(text)[: TOKENS_MAX - 2], self.vocabulary["[SEP]"]]

    def _numbers(self, text: str) -> list[int]:
        return [number for word in words_of(text) for number in self._chunks(word)]

    def _hidden(self, tokens: list[int], first_count: int) -> Floats:
        """Return the last layer's hidden states. The first `first_count` tokens belong to the first text."""
        hidden = self._embeddings(tokens, first_count)
        for layer in range(LAYERS):
            hidden = self._layer(f"encoder.layer.{layer}", hidden)
        return hidden

    def _chunks(self, word: str) -> list[int]:
        """Split a word greedily into its longest known pieces. One unknown piece makes the whole word [UNK]."""
        unknown = [self.vocabulary["[UNK]"]]
        if len(word) > WORD_CHARACTERS_MAX:
            return unknown
        chunks: list[int] = []
        start = 0
        while start < len(word):
            mark = "##" if start else ""
            ends = range(len(word), start, -1)
            end = next((end for end in ends if mark + word[start:end] in self.vocabulary), None)
            if end is None:
                return unknown
            chunks.append(self.vocabulary[mark + word[start:end]])
            start = end
        return chunks

    def _embeddings(self, tokens: list[int], first_count: int) -> Floats:
        table = self.weights
        types = np.arange(len(tokens)) >= first_count
        summed = (
            table["embeddings.word_embeddings.weight"][tokens]
            + table["embeddings.position_embeddings.weight"][: len(tokens)]
            + table["embeddings.token_type_embeddings.weight"][types.astype(np.int64)]
        )
        return self._norm("embeddings.LayerNorm", summed)

    def _layer(self, name: str, hidden: Floats) -> Floats:
        attended = self._linear(f"{name}.attention.output.dense", self._attention(f"{name}.attention.self", hidden))
        hidden = self._norm(f"{name}.attention.output.LayerNorm", hidden + attended)
        inner = gelu(self._linear(f"{name}.intermediate.dense", hidden))
        return self._norm(f"{name}.output.LayerNorm", hidden + self._linear(f"{name}.output.dense", inner))

    def _attention(self, name: str, hidden: Floats) -> Floats:
        rows, width = hidden.shape
        query, key, value = (
            self._linear(f"{name}.{part}", hidden).reshape(rows, HEADS, width // HEADS).transpose(1, 0, 2)
            for part in ("query", "key", "value")
        )
        scores = query @ key.transpose(0, 2, 1) / np.float32(np.sqrt(width // HEADS))
        weights = np.exp(scores - scores.max(axis=-1, keepdims=True))
        weights /= weights.sum(axis=-1, keepdims=True)
        return np.asarray((weights @ value).transpose(1, 0, 2).reshape(rows, width))

    def _linear(self, name: str, rows: Floats) -> Floats:
        return np.asarray(rows @ self.weights[f"{name}.weight"].T + self.weights[f"{name}.bias"])

    def _norm(self, name: str, rows: Floats) -> Floats:
        centred = rows - rows.mean(axis=-1, keepdims=True)
        scale = np.sqrt(np.square(centred).mean(axis=-1, keepdims=True) + NORM_EPSILON)
        return np.asarray(centred / scale * self.weights[f"{name}.weight"] + self.weights[f"{name}.bias"])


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


def gelu(x: Floats) -> Floats:
    """Return GELU(x). erf follows Abramowitz and Stegun 7.1.26, with an error below 1.5e-7."""
    z = np.abs(x) / np.float32(np.sqrt(2.0))
    t = 1.0 / (1.0 + 0.3275911 * z)
    series = t * (0.254829592 + t * (-0.284496736 + t * (1.421413741 + t * (-1.453152027 + t * 1.061405429))))
    erf = np.sign(x) * (1.0 - series * np.exp(-z * z))
    return np.asarray(0.5 * x * (1.0 + erf), dtype=np.float32)


def read_safetensors(path: Path) -> dict[str, Floats]:
    """Map the float32 arrays of a safetensors file: an 8-byte header length, a JSON header, then raw values."""
    data = np.memmap(path, dtype=np.uint8, mode="r")
    length = int.from_bytes(data[:8].tobytes(), "little")
    header = msgspec.json.decode(data[8 : 8 + length].tobytes())
    arrays: dict[str, Floats] = {}
    for name, entry in header.items():
        if isinstance(entry, dict) and entry.get("dtype") == "F32":
            start, end = entry["data_offsets"]
            values = data[8 + length + start : 8 + length + end].view(np.float32)
            arrays[name] = values.reshape(entry["shape"])
    return arrays
