"""Add what the installed Elanus offers to `tests/released.txt` and `tests/released_names.txt`. Run it at each release.

Existing lines are kept, so both files hold the union of all releases. `tests/test_released.py` checks them.
"""

from __future__ import annotations

import argparse
import ast
import enum
import inspect
from collections.abc import Iterator
from functools import cached_property
from importlib import import_module
from pathlib import Path

import elanus
from elanus.app import cli
from elanus.app.config import settings
from elanus.wire.rest import paths, version1
from elanus.wire.serving import backup_http

TESTS = Path(__file__).resolve().parents[1] / "tests"
SOURCE = Path(elanus.__file__).parent

PUBLIC_MODULES = (
    "elanus.functions.rankers",
    "elanus.index.calibrate",
    "elanus.index.contract",
    "elanus.index.declaration",
    "elanus.index.errors",
    "elanus.index.file",
    "elanus.index.parameters",
    "elanus.index.vectors",
    "elanus.meta.store",
    "elanus.model.metrics",
    "elanus.model.schema",
    "elanus.model.types",
    "elanus.objects.store",
    "elanus.testing.conformance.cases",
    "elanus.testing.client",
    "elanus.testing.harness.cluster",
    "elanus.testing.harness.standalone",
    "elanus.testing.conformance.files",
    "elanus.testing.conformance.filtered_search",
    "elanus.testing.conformance.wal_follower",
    "elanus.testing.conformance.index",
    "elanus.testing.conformance.wal",
    "elanus.testing.conformance.meta",
    "elanus.testing.conformance.metric",
    "elanus.testing.conformance.models",
    "elanus.testing.conformance.objects",
    "elanus.testing.conformance.transport",
    "elanus.testing.harness.ddl_workload",
    "elanus.testing.invariants",
    "elanus.testing.fault_proxy",
    "elanus.testing.plugin",
    "elanus.testing.sim.scenario",
    "elanus.text.extensions",
    "elanus.wal.log",
)


def commands() -> Iterator[str]:
    """Yield each command with its long options."""
    (subparsers,) = (action for action in cli.parser()._actions if isinstance(action, argparse._SubParsersAction))
    for name, command in subparsers.choices.items():
        options = [option for action in command._actions for option in action.option_strings]
        yield " ".join(["$ elanus", name, *(one for one in options if one.startswith("--") and one != "--help")])


def routes() -> Iterator[str]:
    """Yield each path of the REST and backup APIs."""
    yield from (f"/v2/vectordb/{path}" for path in paths.PATHS)
    yield from (f"/v1/vector/{path}" for path in (*version1.GET_PATHS, *version1.POST_PATHS))
    yield from (f"/elanus/{path}" for path in backup_http.PATHS)


def signature(function: object, *, bound: bool = False) -> str:
    """Return the parameter list without annotations, with `=...` for each default."""
    parameters = list(inspect.signature(function).parameters.values())[bound:]
    bare = [
        one.replace(annotation=one.empty, default=one.empty if one.default is one.empty else ...) for one in parameters
    ]
    return str(inspect.Signature(bare)).replace("=Ellipsis", "=...")


def class_lines(name: str, cls: type) -> Iterator[str]:
    """Yield the constructor and the public members of a class."""
    if issubclass(cls, enum.Enum):
        yield from (f"{name}.{member}" for member in cls.__members__)
        return
    has_constructor = inspect.isfunction(cls.__init__) or hasattr(cls, "__struct_fields__")
    yield name + (signature(cls) if has_constructor and not getattr(cls, "_is_protocol", False) else "")
    for member, value in vars(cls).items():
        if member.startswith("_"):
            continue
        if isinstance(value, property | cached_property):
            yield f"{name}.{member}"
        elif inspect.isfunction(value) or isinstance(value, classmethod | staticmethod):
            yield f"{name}.{member}{signature(getattr(cls, member), bound=inspect.isfunction(value))}"


def signatures() -> Iterator[str]:
    """Yield the public functions and classes of the public modules."""
    for name in elanus.__all__:
        if inspect.isfunction(function := getattr(elanus, name)):
            yield f"elanus.{name}{signature(function)}"
    for module in map(import_module, PUBLIC_MODULES):
        for name, value in vars(module).items():
            if name.startswith("_") or getattr(value, "__module__", None) != module.__name__:
                continue
            if inspect.isclass(value):
                yield from class_lines(f"{module.__name__}.{name}", value)
            elif inspect.isfunction(value):
                yield f"{module.__name__}.{name}{signature(value)}"


def top_level_names(source: Path) -> Iterator[str]:
    """Yield one line per module: its name, then its public functions and classes."""
    for file in sorted(source.rglob("*.py")):
        if file.stem != "__main__":
            body = ast.parse(file.read_text(encoding="utf-8")).body
            defined = [
                one.name for one in body if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
            ]
            module = ".".join(file.relative_to(source.parent).with_suffix("").parts).removesuffix(".__init__")
            yield " ".join([module, *dict.fromkeys(name for name in defined if not name.startswith("_"))])


def extend(file: Path, lines: Iterator[str]) -> None:
    """Append the lines that the file lacks."""
    present = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
    file.write_text("".join(f"{line}\n" for line in dict.fromkeys([*present, *lines])), encoding="utf-8")


def main() -> None:
    extend(TESTS / "released_names.txt", top_level_names(SOURCE))
    defaults = (f"{one.name} = {one.default!r}" for one in settings.describe())
    for lines in (commands(), defaults, routes(), signatures()):
        extend(TESTS / "released.txt", lines)


if __name__ == "__main__":
    main()
