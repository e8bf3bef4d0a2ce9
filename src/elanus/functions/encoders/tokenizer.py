"""Wraps the package `tokenizers`. Its API changed in 1.0, and other packages still hold it below that."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.functions.encoders.config import ModelConfig


class Tokens(NamedTuple):
    """One input's token ids, and for each whether it belongs to the second text of a pair."""

    ids: list[int]
    type_ids: list[int]


class TokenBatch(NamedTuple):
    """Inputs that are padded on the right. All shapes are (inputs, tokens), and the names are those in ONNX exports."""

    input_ids: npt.NDArray[np.int64]
    token_type_ids: npt.NDArray[np.int64]
    attention_mask: npt.NDArray[np.int64]


class Tokenizer:
    """A thread-safe tokenizer that truncates to the model's length. `definition` is the text of `tokenizer.json`."""

    def __init__(self, definition: str, config: ModelConfig) -> None:
        library = import_module("tokenizers")
        tokenizer = library.Tokenizer.from_str(definition)
        if hasattr(tokenizer, "compile"):
            tokenizer.padding = None
            tokenizer.truncation = library.Truncation(max_length=config.tokens_max)
            tokenizer = tokenizer.compile()
        else:
            tokenizer.no_padding()
            tokenizer.enable_truncation(config.tokens_max)
        self._tokenizer = tokenizer
        self._config = config

    def encode(self, texts: Sequence[str], query: str | None = None) -> list[Tokens]:
        """Tokenize each text or, with `query`, each pair of the query and a text."""
        inputs: list[Any] = [self._prepare(text) for text in texts]
        if query is not None:
            inputs = [(self._prepare(query), text) for text in inputs]
        return [Tokens(encoding.ids, encoding.type_ids) for encoding in self._tokenizer.encode_batch(inputs)]

    def _prepare(self, text: str) -> str:
        return text.lower() if self._config.lowercases else text

    def pad(self, inputs: Sequence[Tokens]) -> TokenBatch:
        """Pad the inputs to the longest."""
        lengths = np.array([len(tokens.ids) for tokens in inputs])
        mask = np.arange(lengths.max()) < lengths[:, None]
        ids = np.full(mask.shape, self._config.architecture.pad_token_id or 0, np.int64)
        type_ids = np.zeros(mask.shape, np.int64)
        ids[mask] = np.concatenate([tokens.ids for tokens in inputs])
        type_ids[mask] = np.concatenate([tokens.type_ids for tokens in inputs])
        return TokenBatch(ids, type_ids, mask.astype(np.int64))


def load_tokenizer(path: Path, config: ModelConfig) -> Tokenizer:
    """Load `tokenizer.json`, or build BERT's tokenizer from `vocab.txt`."""
    if path.suffix == ".json":
        return Tokenizer(path.read_text(encoding="utf-8"), config)
    return build_wordpiece(read_vocabulary(path), config)


def read_vocabulary(path: Path) -> dict[str, int]:
    """Return the token ids of a file with one token a line."""
    tokens = path.read_text(encoding="utf-8").removesuffix("\n").split("\n")
    return {token: number for number, token in enumerate(tokens)}


def build_wordpiece(vocabulary: Mapping[str, int], config: ModelConfig) -> Tokenizer:
    """Return BERT's tokenizer for this vocabulary."""
    definition = {
        "version": "1.0",
        "added_tokens": [],
        "normalizer": {
            "type": "BertNormalizer",
            "clean_text": True,
            "handle_chinese_chars": True,
            "strip_accents": None,
            "lowercase": config.is_uncased,
        },
        "pre_tokenizer": {"type": "BertPreTokenizer"},
        "model": {
            "type": "WordPiece",
            "vocab": vocabulary,
            "unk_token": "[UNK]",
            "continuing_subword_prefix": "##",
            "max_input_chars_per_word": 100,
        },
        "post_processor": {
            "type": "BertProcessing",
            "cls": ["[CLS]", vocabulary["[CLS]"]],
            "sep": ["[SEP]", vocabulary["[SEP]"]],
        },
    }
    return Tokenizer(msgspec.json.encode(definition).decode(), config)
