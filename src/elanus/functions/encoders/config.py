"""Reads how a model is run from the JSON files that transformers and sentence-transformers save."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import isqrt
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

POOLING_MODES: Final = {
    "pooling_mode_cls_token": "cls",
    "pooling_mode_max_tokens": "max",
    "pooling_mode_mean_tokens": "mean",
    "pooling_mode_mean_sqrt_len_tokens": "mean_sqrt_len_tokens",
    "pooling_mode_weightedmean_tokens": "weightedmean",
    "pooling_mode_lasttoken": "lasttoken",
}
"""The modes by the flags of older files, in the order in which their outputs are concatenated."""
TOKENS_MAX: Final = 8192
"""Texts are truncated to this even if the model takes more: the memory of attention grows with the square."""
GRAPH_POOLING: Final = "sentence_embedding"
"""The output in which an ONNX export has the model's own pooling and dense layers."""
ATTENTION_BYTES: Final = 12
"""Memory for one pair of tokens in one head: three arrays of float32."""
_OFFSET_POSITIONS: Final = ("roberta", "xlm-roberta", "camembert", "mpnet")
"""Model types whose first two position embeddings belong to no token."""


class UnusableModelError(ValueError):
    """A model does not exist or cannot be run, and retrying will not help."""


class TextTooLongError(ValueError):
    """A text needs more memory than the budget has. The model stays usable."""


class Encoding(NamedTuple):
    """What a function fixes beside its model's files: comma-separated modes of pooling, and the length of texts.

    The defaults are those of `modules.json` or else the mean, and the model's own length.
    """

    pooling: str = ""
    tokens_max: int = 0


class Architecture(msgspec.Struct, frozen=True):
    """The entries of `config.json` that Elanus uses, with BERT's defaults."""

    model_type: str = ""
    architectures: tuple[str, ...] | None = None
    num_hidden_layers: int = 12
    num_attention_heads: int = 12
    max_position_embeddings: int = 512
    layer_norm_eps: float = 1e-12
    hidden_act: str = "gelu"
    position_embedding_type: str = "absolute"
    pad_token_id: int | None = None
    is_decoder: bool = False
    auto_map: dict[str, Any] | None = None
    """Names classes in the model's own code."""

    @property
    def is_plain_bert(self) -> bool:
        """Whether `bert.BertNetwork` computes this network."""
        if self.auto_map or self.is_decoder:
            return False
        return (self.model_type, self.hidden_act, self.position_embedding_type) == ("bert", "gelu", "absolute")

    @property
    def is_classifier(self) -> bool:
        """Whether the network scores a whole input, as a reranker does."""
        return any(name.endswith("ForSequenceClassification") for name in self.architectures or ())


@dataclass(frozen=True, slots=True)
class DenseLayer:
    """A projection after pooling. `weights` is the name of its safetensors file."""

    weights: str
    has_tanh: bool


@dataclass(frozen=True, slots=True)
class ModelConfig:
    """A model's network, and the steps before and after it."""

    architecture: Architecture
    tokens_max: int
    lowercases: bool = False
    """Whether texts are converted to lower case before the tokenizer sees them."""
    is_uncased: bool = True
    """Whether a tokenizer that is built from `vocab.txt` folds case and accents."""
    pooling: tuple[str, ...] = ("mean",)
    pools_prompt: bool = True
    dense_layers: tuple[DenseLayer, ...] = ()
    normalizes: bool = False
    document_prompt: str = ""
    query_prompt: str = ""
    names_pooling: bool = False
    """Whether `pooling` is from the model's files, and not assumed."""
    positions_max: int = 0
    """The length that the network can take, if it exceeds the one that the model's authors chose."""
    truncated_dimension: int = 0
    """The number of leading dimensions that the model's authors keep, if they name one."""

    def with_encoding(self, encoding: Encoding) -> ModelConfig:
        """Return the configuration with a function's choices."""
        pooling = tuple(encoding.pooling.split(",")) if encoding.pooling else self.pooling
        possible_tokens = max(self.tokens_max, self.positions_max)
        return replace(self, pooling=pooling, tokens_max=min(possible_tokens, encoding.tokens_max or self.tokens_max))

    def fitting_tokens(self, bytes_max: int) -> int:
        """Return the length of the longest text whose attention takes at most this much memory (0: no limit)."""
        if not bytes_max:
            return TOKENS_MAX
        return isqrt(bytes_max // (ATTENTION_BYTES * max(1, self.architecture.num_attention_heads)))


def read_config(files: Mapping[str, Path]) -> ModelConfig:
    """Read the configuration from a model's files, given by relative name. Raises UnusableModelError."""
    try:
        architecture = msgspec.convert(_read_json(files, "config.json"), Architecture)
        transformer = _read_json(files, "sentence_bert_config.json", default={})
        tokenizer = _read_json(files, "tokenizer_config.json", default={})
        settings = _read_json(files, "config_sentence_transformers.json", default={})
        positions_max = _default_length(architecture, tokenizer)
        tokens_max = transformer.get("max_seq_length") or positions_max
        return ModelConfig(
            architecture,
            tokens_max=int(min(tokens_max, TOKENS_MAX)),
            lowercases=bool(transformer.get("do_lower_case")),
            is_uncased=bool(tokenizer.get("do_lower_case", True)),
            positions_max=int(min(positions_max, TOKENS_MAX)),
            truncated_dimension=settings.get("truncate_dim") or 0,
            **_read_modules(files),
            **_read_prompts(settings),
        )
    except (msgspec.ValidationError, KeyError, TypeError, AttributeError) as error:
        raise UnusableModelError(f"its configuration is invalid: {error!r}") from error


def _read_json(files: Mapping[str, Path], name: str, default: Any = None) -> Any:
    if name not in files:
        if default is None:
            raise UnusableModelError(f"it has no {name}")
        return default
    try:
        return msgspec.json.decode(files[name].read_bytes())
    except msgspec.DecodeError as error:
        raise UnusableModelError(f"its {name} is invalid: {error}") from error


def _default_length(architecture: Architecture, tokenizer: Mapping[str, Any]) -> int:
    positions = architecture.max_position_embeddings
    if architecture.model_type in _OFFSET_POSITIONS:
        positions -= 2
    length = tokenizer.get("model_max_length")
    if isinstance(length, int | float) and 0 < length < positions:
        return int(length)
    return positions


def _read_modules(files: Mapping[str, Path]) -> dict[str, Any]:
    """Return the fields of `ModelConfig` that `modules.json` decides."""
    fields: dict[str, Any] = {"dense_layers": (), "normalizes": False}
    for module in _read_json(files, "modules.json", default=[]):
        path, kind = module["path"], module["type"].rpartition(".")[2]
        if not module["type"].startswith("sentence_transformers."):
            raise UnusableModelError(f"it needs its own code ({module['type']}), which Elanus never runs")
        if kind == "Pooling":
            pooling = _read_json(files, f"{path}/config.json")
            fields["pooling"] = _pooling_modes(pooling)
            fields["names_pooling"] = True
            fields["pools_prompt"] = bool(pooling.get("include_prompt", True))
        elif kind == "Dense" and not fields["normalizes"]:
            fields["dense_layers"] += (_read_dense_layer(files, path),)
        elif kind == "Normalize":
            fields["normalizes"] = True
        elif kind != "Transformer" or path:
            raise UnusableModelError(f"its module {path or kind} is not supported; a plug-in can run this model")
    return fields


def _pooling_modes(pooling: Mapping[str, Any]) -> tuple[str, ...]:
    modes = pooling.get("pooling_mode") or [mode for flag, mode in POOLING_MODES.items() if pooling.get(flag)]
    if isinstance(modes, str):
        modes = [modes]
    if not modes or not set(modes) <= set(POOLING_MODES.values()):
        raise UnusableModelError(f"its pooling mode {modes} is not supported")
    return tuple(modes)


def _read_dense_layer(files: Mapping[str, Path], path: str) -> DenseLayer:
    layer = _read_json(files, f"{path}/config.json")
    activation = layer.get("activation_function", "Tanh").rpartition(".")[2]
    if activation not in ("Tanh", "Identity") or layer.get("use_residual"):
        raise UnusableModelError(f"its module {path} is not supported; a plug-in can run this model")
    return DenseLayer(f"{path}/model.safetensors", has_tanh=activation == "Tanh")


def _read_prompts(settings: Mapping[str, Any]) -> dict[str, Any]:
    prompts = settings.get("prompts") or {}
    default = prompts.get(settings.get("default_prompt_name"), "")
    return {
        "document_prompt": prompts.get("document") or prompts.get("passage") or prompts.get("corpus") or default,
        "query_prompt": prompts.get("query") or default,
    }
