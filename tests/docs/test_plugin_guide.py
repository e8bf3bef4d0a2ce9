"""The plug-in guide's files, installed by its own `pyproject.toml`, pass its own tests and serve its own client."""

from __future__ import annotations

import runpy
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.docs.examples import Reader, examples_of
from tests.support.packages import EXAMPLES, example, install, on_path, python_path
from tests.support.servers import LocalServer

BLOCKS = examples_of(EXAMPLES.parent / "docs" / "guides" / "plugins.md")
FILES = {block.file: block.text for block in BLOCKS if block.file}


@pytest.fixture(scope="module")
def package(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    directory = tmp_path_factory.mktemp("package")
    modules = {name.removesuffix(".py"): text for name, text in FILES.items() if name.endswith(".py")}
    install(directory, modules, tomllib.loads(FILES["pyproject.toml"])["project"]["entry-points"])
    with on_path(directory):
        yield directory


def test_index_is_the_repositorys_example() -> None:
    assert FILES["elanus_usearch.py"] == example("usearch")


@pytest.mark.parametrize("kind", ["metric", "analyzer", "models", pytest.param("index", marks=pytest.mark.extended)])
def test_plugin_passes_its_suite(package: Path, kind: str) -> None:
    runpy.run_path(str(package / "test_plugins.py"))[f"test_{kind}"]()


@pytest.mark.extended
def test_client_uses_the_plugins(
    package: Path, serve: Callable[..., LocalServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", python_path(package))
    (block,) = (block for block in BLOCKS if block.language == "python" and not block.file)
    reader = Reader(serve(), serve)
    reader.follow(block._replace(mark=""))
    reader.close()
