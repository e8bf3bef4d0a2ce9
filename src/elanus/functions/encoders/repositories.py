"""The places that hold one revision of a model's files: a directory, the Hugging Face hub, and the hub's cache."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Protocol

from elanus.functions.encoders.config import UnusableModelError
from elanus.functions.encoders.names import ONNX_EXPORT

HUB_TIMEOUT_S: Final = 15.0
"""For a listing or a file's size. After it, the hub counts as unreachable and the cache is used."""
MODULES: Final = "modules.json"
MODULE_SETTINGS: Final = ("sentence_bert_config.json", "config_sentence_transformers.json")

os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"  # The hub's library reads it on import, which this module does first.


class Repository(Protocol):
    """A model's files, by their relative names."""

    names: frozenset[str]
    revision: str

    def size_bytes(self, name: str) -> int:
        """Return a file's size without downloading it."""
        ...

    def fetch(self, name: str) -> Path:
        """Return a file's local path, after downloading it if necessary."""
        ...


class DirectoryRepository:
    """The files in a directory and in its immediate subdirectories."""

    def __init__(self, directory: Path, revision: str = "") -> None:
        paths = [*directory.glob("*"), *directory.glob("*/*")]
        self._directory = directory
        self.names = frozenset(path.relative_to(directory).as_posix() for path in paths if path.is_file())
        self.revision = revision

    def size_bytes(self, name: str) -> int:
        return self.fetch(name).stat().st_size

    def fetch(self, name: str) -> Path:
        return self._directory / name


class HubRepository:
    """One commit on the hub. Calls raise UnusableModelError if the hub refuses, and OSError if it is unreachable."""

    def __init__(self, repository: str, revision: str) -> None:
        from huggingface_hub import model_info

        self._repository = repository
        with self._translating_errors():
            listing = model_info(repository, revision=revision or None, files_metadata=True, timeout=HUB_TIMEOUT_S)
        self._sizes = {file.rfilename: file.size for file in listing.siblings or ()}
        self.names = frozenset(self._sizes)
        self.revision = str(listing.sha)
        self._remember(revision or "main")

    def _remember(self, reference: str) -> None:
        """Record for `open_cached` what the hub's library records only when files are requested by a branch's name."""
        root = _cache_directory(self._repository)
        records = {}
        if reference != self.revision:
            records[root / "refs" / reference] = self.revision
        for name in {MODULES, *MODULE_SETTINGS, ONNX_EXPORT} - self.names:
            records[root / ".no_exist" / self.revision / name] = ""
        with suppress(OSError):  # A read-only cache may still hold the files.
            (root / "snapshots" / self.revision).mkdir(parents=True, exist_ok=True)
            for path, text in records.items():
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(text, encoding="ascii")

    def size_bytes(self, name: str) -> int:
        from huggingface_hub import get_hf_file_metadata, hf_hub_url

        size = self._sizes[name]
        if size is None:  # Mirrors list no sizes.
            url = hf_hub_url(self._repository, name, revision=self.revision)
            with self._translating_errors():
                size = self._sizes[name] = get_hf_file_metadata(url, timeout=HUB_TIMEOUT_S).size
        if size is None:
            raise OSError(f"the Hugging Face hub does not report the size of {name} in {self._repository}")
        return size

    def fetch(self, name: str) -> Path:
        from huggingface_hub import hf_hub_download

        with self._translating_errors():
            return Path(hf_hub_download(self._repository, name, revision=self.revision))

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # The hub's HTTP library, and so its errors, differ between versions.
            status = getattr(getattr(error, "response", None), "status_code", None)
            if status in (401, 403, 404):
                raise UnusableModelError(
                    f"the Hugging Face hub answers {status}; check the name and the revision, and for a private or "
                    "gated model set HF_TOKEN on the server"
                ) from error
            raise OSError(f"cannot download {self._repository} from the Hugging Face hub: {error}") from error


def _cache_directory(repository: str) -> Path:
    from huggingface_hub import constants

    return Path(constants.HF_HUB_CACHE, "models--" + repository.replace("/", "--"))


def list_snapshots(repository: str) -> list[Path]:
    """Return the directories of all cached revisions, each named by its commit. They may be incomplete."""
    return sorted(_cache_directory(repository).glob("snapshots/*"))


def open_cached(repository: str, revision: str) -> DirectoryRepository | None:
    """Return the cached files of a commit, branch or tag, without using the network."""
    root = _cache_directory(repository)
    reference = root / "refs" / (revision or "main")
    if reference.is_file():
        revision = reference.read_text(encoding="ascii").strip()
    directory = root / "snapshots" / revision
    if not revision or not directory.is_dir():
        return None
    return DirectoryRepository(directory, revision)


def knows_modules(repository: str, cached: Repository) -> bool:
    """Return whether the cache has the model's `modules.json`, or records that there is none.

    Other programs download a model without that file, and default pooling would then give other vectors.
    """
    return knows_file(repository, cached, MODULES)


def knows_file(repository: str, cached: Repository, name: str) -> bool:
    """Return whether the cache has a file, or records that the revision has none."""
    return name in cached.names or (_cache_directory(repository) / ".no_exist" / cached.revision / name).exists()
