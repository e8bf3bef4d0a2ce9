"""Finds a model's files by its name, chooses the weights to run, and downloads what is missing.

Only JSON, vocabularies, ONNX graphs and safetensors are fetched: never Python files or pickles.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from elanus.base.limits import MIB
from elanus.functions.encoders import onnx_network
from elanus.functions.encoders.config import ModelConfig, UnusableModelError, read_config
from elanus.functions.encoders.names import (
    BUILTINS,
    ONNX_EXPORT,
    SAFETENSORS,
    BuiltinModel,
    PinnedWeights,
    is_directory_name,
)
from elanus.functions.encoders.repositories import (
    MODULE_SETTINGS,
    MODULES,
    DirectoryRepository,
    HubRepository,
    Repository,
    knows_file,
    knows_modules,
    list_snapshots,
    open_cached,
)

VOCABULARY: Final = "vocab.txt"
CONFIG_BYTES_MAX: Final = 16 * MIB
_TOKENIZERS: Final = ("tokenizer.json", VOCABULARY)
_EXPORTS: Final = (ONNX_EXPORT, "model.onnx")
_COMMIT: Final = re.compile(r"[0-9a-f]{40}")
_CONFIG_FILE: Final = re.compile(
    r"(config|modules|sentence_bert_config|config_sentence_transformers|tokenizer_config|\d+_\w+/config)\.json"
)


@dataclass(frozen=True, slots=True)
class ModelFiles:
    """A model on the local disk. `paths` has its files by relative name, among them `tokenizer` and `weights`."""

    config: ModelConfig
    paths: Mapping[str, Path]
    tokenizer: str
    weights: str
    revision: str
    size_bytes: int
    may_change: bool = False
    """The files are the user's, who may overwrite them while the model runs, so they must not stay mapped."""


def fetch_model(name: str, revision: str = "", *, is_reranker: bool = False, bytes_max: int = 0) -> ModelFiles:
    """Return the files of a built-in model, a directory or a repository on the hub.

    The hub is asked only to resolve an embedding model's branch, or for what its cache lacks; if it fails, the cache
    serves. Raises UnusableModelError, before any weights are downloaded, if the model cannot be run or exceeds
    `bytes_max` (0: no limit), and OSError if a download fails.
    """
    if name in BUILTINS:
        return _fetch_builtin(BUILTINS[name], revision)
    if is_directory_name(name):
        return _open_directory(Path(name), revision, is_reranker, bytes_max)
    files = None
    if (is_reranker or _COMMIT.fullmatch(revision)) and _is_cached_whole(name, revision):
        files = _find_cached(name, revision, is_reranker)
    if files is None:
        try:
            repository = HubRepository(name, revision)
        except OSError, UnusableModelError:
            files = _find_cached(name, revision, is_reranker)
            if files is None:
                raise
        else:
            return _fetch_files(repository, is_reranker, bytes_max)
    _check_size(files.size_bytes, bytes_max)
    return files


def _is_cached_whole(name: str, revision: str) -> bool:
    """Return whether the hub could add no optional file to the cache. Other programs download only some."""
    cached = open_cached(name, revision)
    if cached is None:
        return False
    optional = list(MODULE_SETTINGS) if MODULES in cached.names else []
    if onnx_network.is_available() and cached.names.isdisjoint(_EXPORTS):
        optional.append(ONNX_EXPORT)
    return all(knows_file(name, cached, file) for file in optional)


def _find_cached(name: str, revision: str, is_reranker: bool) -> ModelFiles | None:
    cached = open_cached(name, revision)
    if cached is None or not (is_reranker or knows_modules(name, cached)):
        return None
    try:
        return _fetch_files(cached, is_reranker, 0)
    except UnusableModelError:
        return None  # The copy may be incomplete, so only the hub can tell what is wrong.


def _fetch_files(repository: Repository, is_reranker: bool, bytes_max: int) -> ModelFiles:
    config_names = sorted(filter(_CONFIG_FILE.fullmatch, repository.names))
    if sum(map(repository.size_bytes, config_names)) > CONFIG_BYTES_MAX:
        raise UnusableModelError(f"its configuration is larger than {CONFIG_BYTES_MAX // MIB} MiB")
    paths = {name: repository.fetch(name) for name in config_names}
    config = read_config(paths)
    if config.architecture.architectures and config.architecture.is_classifier != is_reranker:
        raise UnusableModelError("it is not a reranker" if is_reranker else "it scores texts, and does not embed them")
    tokenizer = _choose_tokenizer(repository, config)
    weights = _choose_weights(repository, config)
    # The weights come last, so that an interrupted download does not look complete.
    names = [
        tokenizer,
        *(layer.weights for layer in config.dense_layers),
        *_external_data(repository, weights),
        weights,
    ]
    if missing := set(names) - repository.names:
        raise UnusableModelError(f"it has no {min(missing)}")
    size_bytes = sum(map(repository.size_bytes, names))
    _check_size(size_bytes, bytes_max)
    paths |= {name: repository.fetch(name) for name in names}
    return ModelFiles(config, paths, tokenizer, weights, repository.revision, size_bytes)


def _choose_tokenizer(repository: Repository, config: ModelConfig) -> str:
    has_only_vocabulary = repository.names.intersection(_TOKENIZERS) == {VOCABULARY}
    if has_only_vocabulary and config.architecture.model_type in ("bert", "distilbert"):
        return VOCABULARY
    return "tokenizer.json"


def _choose_weights(repository: Repository, config: ModelConfig) -> str:
    exports = [name for name in _EXPORTS if name in repository.names]
    if exports and onnx_network.is_available():
        return exports[0]
    if SAFETENSORS in repository.names and config.architecture.is_plain_bert:
        return SAFETENSORS
    only_bert = f"only a standard BERT with {SAFETENSORS} runs"
    if exports:
        raise UnusableModelError(f"without ONNX Runtime {only_bert}, and {onnx_network.RUNTIME_ADVICE}")
    raise UnusableModelError(
        f"it has no ONNX export ({ONNX_EXPORT}), and without one {only_bert}: Elanus loads neither a model's own code "
        "nor pickles. Export it to ONNX, and name that directory"
        + ("" if onnx_network.is_available() else f". Also, {onnx_network.RUNTIME_ADVICE}")
    )


def _external_data(repository: Repository, weights: str) -> list[str]:
    """Return the files that hold the tensors of an ONNX graph beyond protobuf's 2 GiB."""
    return sorted(name for name in repository.names if name.startswith((f"{weights}_data", f"{weights}.data")))


def _check_size(size_bytes: int, bytes_max: int) -> None:
    if 0 < bytes_max < size_bytes:
        raise UnusableModelError(
            f"its files have {size_bytes / MIB:,.0f} MiB, and the memory budget allows {bytes_max / MIB:,.0f} MiB; "
            "choose a smaller model, or raise memory.limit (--memory)"
        )


def _open_directory(directory: Path, revision: str, is_reranker: bool, bytes_max: int) -> ModelFiles:
    """Open a directory. Its revision is a digest of its files, whichever weights this machine can run."""
    if not directory.is_dir():
        raise UnusableModelError("the server has no such directory")
    repository = DirectoryRepository(directory)
    files = _fetch_files(repository, is_reranker, bytes_max)
    names = set(files.paths)
    for weights in repository.names.intersection((*_EXPORTS, SAFETENSORS)):
        names.update([weights, *_external_data(repository, weights)])
    listing = "".join(f"{_hash_file(directory / name)}  {name}\n" for name in sorted(names))
    digest = hashlib.sha256(listing.encode()).hexdigest()
    if revision not in ("", digest):
        raise UnusableModelError(
            f"its files have changed: their revision is {digest}, and the function's is {revision}. Restore them, or "
            "alter the function's parameter revision if the stored vectors still fit"
        )
    return replace(files, revision=digest, may_change=True)


def _hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


# --- built-in models ------------------------------------------------------------------------------------------------
def find_cached_builtin(name: str) -> ModelFiles | None:
    """Return a built-in model's files if they are in the hub's cache. Uses no network."""
    model = BUILTINS[name]
    if (directory := find_snapshot(model.export)) and onnx_network.is_available():
        return _builtin_files(model, model.export, directory)
    if directory := find_snapshot(model.original):
        return _builtin_files(model, model.original, directory)
    return None


def _fetch_builtin(model: BuiltinModel, revision: str) -> ModelFiles:
    if revision not in ("", model.original.revision):
        raise UnusableModelError(f"it has one fixed revision; for another, name {model.original.repository}")
    if onnx_network.is_available():
        with suppress(OSError):  # An offline cache or a mirror may have only the original.
            return _builtin_files(model, model.export, fetch_snapshot(model.export))
    return _builtin_files(model, model.original, fetch_snapshot(model.original))


def _builtin_files(model: BuiltinModel, weights: PinnedWeights, directory: Path) -> ModelFiles:
    paths = {name: directory / name for name in (VOCABULARY, weights.file)}
    return ModelFiles(
        model.config, paths, VOCABULARY, weights.file, model.original.revision, paths[weights.file].stat().st_size
    )


def find_snapshot(weights: PinnedWeights) -> Path | None:
    """Return a directory in the hub's cache that has these weights and their vocabulary."""
    for directory in list_snapshots(weights.repository):
        if not (directory / VOCABULARY).is_file() or not (directory / weights.file).is_file():
            continue
        if directory.name == weights.revision or _hash_file(directory / weights.file) == weights.sha256:
            return directory
    return None


def fetch_snapshot(weights: PinnedWeights) -> Path:
    """Like `find_snapshot`, but download the files if they are missing. Raises OSError if that fails."""
    if directory := find_snapshot(weights):
        return directory
    try:
        repository = HubRepository(weights.repository, weights.revision)
        repository.fetch(weights.file)
        return repository.fetch(VOCABULARY).parent
    except UnusableModelError as error:
        raise OSError(f"cannot download {weights.repository}: {error}") from error
