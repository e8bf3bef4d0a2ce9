"""The names of models: built-in ones, repositories on the Hugging Face hub, and directories."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import PurePath
from typing import Final

from elanus.functions.encoders.config import Architecture, ModelConfig

DEFAULT_EMBEDDING: Final = "all-MiniLM-L6-v2"
DEFAULT_RERANKER: Final = "ms-marco-MiniLM-L6-v2"
ONNX_EXPORT: Final = "onnx/model.onnx"
SAFETENSORS: Final = "model.safetensors"
_WORD: Final = r"\w+([-.]\w+)*"
_HUB_NAME: Final = re.compile(f"{_WORD}/{_WORD}", re.ASCII)
_REVISION: Final = re.compile(f"{_WORD}(/{_WORD})*", re.ASCII)
_NAME_LENGTH_MAX: Final = 200


@dataclass(frozen=True, slots=True)
class PinnedWeights:
    """A file of weights on the hub. A cached copy from another commit is as good if it has this `sha256`."""

    repository: str
    revision: str
    file: str
    sha256: str = ""


@dataclass(frozen=True, slots=True)
class BuiltinModel:
    """A model whose name fixes its revision. Stored vectors depend on these values, so they never change.

    It needs only `vocab.txt` beside its weights, which is all that earlier releases left in the cache.
    """

    config: ModelConfig
    original: PinnedWeights
    export: PinnedWeights


_MINILM: Final = Architecture("bert", num_hidden_layers=6)
_RERANKER_COMMIT: Final = ("cross-encoder/ms-marco-MiniLM-L6-v2", "233902d25c440f23af6f7d6e94d2946bac0bee0a")
BUILTINS: Final = {
    DEFAULT_EMBEDDING: BuiltinModel(
        ModelConfig(_MINILM, tokens_max=256, lowercases=True, normalizes=True, positions_max=512),
        PinnedWeights(
            "sentence-transformers/all-MiniLM-L6-v2",
            "1110a243fdf4706b3f48f1d95db1a4f5529b4d41",
            SAFETENSORS,
            "53aa51172d142c89d9012cce15ae4d6cc0ca6895895114379cacb4fab128d9db",
        ),
        PinnedWeights(
            "Xenova/all-MiniLM-L6-v2",
            "751bff37182d3f1213fa05d7196b954e230abad9",
            ONNX_EXPORT,
            "759c3cd2b7fe7e93933ad23c4c9181b7396442a2ed746ec7c1d46192c469c46e",
        ),
    ),
    DEFAULT_RERANKER: BuiltinModel(
        ModelConfig(_MINILM, tokens_max=512, lowercases=True),
        PinnedWeights(
            *_RERANKER_COMMIT, SAFETENSORS, "821d1aa69520101d6e0737f78a042ae25b19e5cb9160701909d10434f4aeb0ae"
        ),
        PinnedWeights(*_RERANKER_COMMIT, ONNX_EXPORT),
    ),
}


def is_hub_name(name: str) -> bool:
    """Return whether the name has the form `owner/model`."""
    return len(name) <= _NAME_LENGTH_MAX and _HUB_NAME.fullmatch(name) is not None


def is_directory_name(name: str) -> bool:
    """Return whether the name is an absolute path without `..`, by which it could leave an allowed directory."""
    path = PurePath(name)
    return path.is_absolute() and ".." not in path.parts and name.isprintable()


def is_revision(text: str) -> bool:
    """Return whether the text can be a commit, a branch, a tag or a directory's digest."""
    return len(text) <= _NAME_LENGTH_MAX and _REVISION.fullmatch(text) is not None
