"""Finds the model that embedded the demo's data, so that a user's own query can be embedded too."""

from __future__ import annotations

from pathlib import Path

from elanus.functions.providers.minilm import (
    EMBEDDING_REPOSITORY,
    MiniLM,
    cached_model,
    gelu,
    read_safetensors,
    words_of,
)

__all__ = ["MiniLM", "find_model", "gelu", "read_safetensors", "words_of"]


def find_model() -> Path | None:
    """Return the model's directory, or None if it has not been downloaded."""
    return cached_model(EMBEDDING_REPOSITORY)
