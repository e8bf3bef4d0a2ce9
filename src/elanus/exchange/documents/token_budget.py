"""Measures texts in the tokens of an embedding model, so that the model reads every passage to its end."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import ceil
from typing import Final

from elanus.base.errors import ElanusError
from elanus.functions.encoders.config import UnusableModelError
from elanus.functions.encoders.model_files import fetch_model
from elanus.functions.encoders.names import BUILTINS, is_directory_name, is_hub_name
from elanus.functions.encoders.tokenizer import load_tokenizer

PASSAGE_TOKENS_MAX: Final = 512
"""Even if the model takes more: rerankers do not, and a longer passage is a vague hit."""
UNKNOWN_MODEL_TOKENS: Final = 256
_UNKNOWN_MODEL_TOKEN_BYTES: Final = 3
_TOKEN_CHARACTERS_MAX: Final = 16
"""Tokenizers make one token of a long unknown word. This keeps a passage of such words within a VARCHAR."""
_NO_TRUNCATION: Final = 1 << 30


@dataclass(frozen=True, slots=True)
class TokenBudget:
    """A passage may have `capacity` tokens, besides the model's prompt and special tokens."""

    capacity: int
    tokenize: Callable[[Sequence[str]], list[int]]
    """Returns the number of tokens of each text."""
    model: str = ""
    """Identifies the tokenizer, unless tokens are estimated."""

    def measure(self, texts: Sequence[str]) -> list[int]:
        """Return the size of each text. A size above `capacity` may be too low, since long texts are not tokenized."""
        floors = [ceil(len(text) / _TOKEN_CHARACTERS_MAX) for text in texts]
        short = [text if floor <= self.capacity else "" for text, floor in zip(texts, floors, strict=True)]
        return list(map(max, floors, self.tokenize(short)))

    def size(self, text: str) -> int:
        """Like `measure`, for one text."""
        return self.measure([text])[0]


def load_budget(parameters: Mapping[str, str]) -> TokenBudget:
    """Return the budget for an embedding function's parameters, fetching a local model if it is not cached.

    The tokenizer of a plug-in or hosted model is unknown, so its tokens are estimated. Raises ElanusError if the model
    cannot be fetched: an estimate would change every passage.
    """
    name = parameters.get("model_name", "")
    name = next((builtin for builtin in BUILTINS if builtin.lower() == name.lower()), name)
    has_files = name in BUILTINS or is_hub_name(name) or is_directory_name(name)
    if parameters.get("provider", "").lower() != "local" or not has_files:
        return TokenBudget(UNKNOWN_MODEL_TOKENS, _estimate)
    try:
        files = fetch_model(name, parameters.get("revision", ""))
    except (OSError, UnusableModelError) as error:
        raise ElanusError(f"cannot load the model {name}, whose tokenizer splits the documents: {error}") from error
    tokenizer = load_tokenizer(files.paths[files.tokenizer], replace(files.config, tokens_max=_NO_TRUNCATION))
    prompt = parameters.get("ingestion_prompt") or files.config.document_prompt
    overhead = len(tokenizer.encode([prompt])[0].ids)

    def tokenize(texts: Sequence[str]) -> list[int]:
        return [len(tokens.ids) - overhead for tokens in tokenizer.encode([prompt + text for text in texts])]

    return TokenBudget(
        min(files.config.tokens_max, PASSAGE_TOKENS_MAX) - overhead, tokenize, f"{name}@{files.revision}"
    )


def _estimate(texts: Sequence[str]) -> list[int]:
    return [ceil(len(text.encode()) / _UNKNOWN_MODEL_TOKEN_BYTES) for text in texts]
