"""An embedding model and a reranker for Elanus, both based on word overlap."""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Sequence

import numpy as np

DIMENSION = 256


class Words:
    """Embeds a text as the sum of one random direction per word, weighted by word length."""

    def __call__(self, texts: Sequence[str]) -> np.ndarray:
        """Return a unit vector for each text."""
        vectors = np.stack([self._sum(Counter(text.lower().split())) for text in texts])
        lengths = np.linalg.norm(vectors, axis=1, keepdims=True)
        return np.divide(vectors, lengths, where=lengths > 0, out=np.full_like(vectors, DIMENSION**-0.5))

    def _sum(self, words: Counter[str]) -> np.ndarray:
        total = np.zeros(DIMENSION, np.float32)
        for word, count in words.items():
            direction = np.random.default_rng(zlib.crc32(word.encode())).normal(size=DIMENSION)
            total += (direction * len(word) * count).astype(np.float32)
        return total


def shared_words(query: str, texts: Sequence[str]) -> np.ndarray:
    """Return the fraction of the query's words that each text contains."""
    request = set(query.lower().split())
    return np.array([len(request.intersection(text.lower().split())) / max(1, len(request)) for text in texts])
