"""Lists what a release's manual and examples show, which is its public API."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CODE = re.compile(r"`([^`\n]+)`")
SIGNATURE = re.compile(r"^((?:elanus|client)\.\w+)\((.*)\) -> ", re.M)
TABLE_PAGES = (
    *(f"reference/{name}.md" for name in ("settings", "properties", "metrics", "python", "rest")),
    *(f"guides/{name}.md" for name in ("plugins", "testing")),
)
"""The pages whose tables name a part of the API in their first column."""

type Shown = tuple[str, str]
"""Where something is shown, and its name."""


def list_api(root: Path) -> set[Shown]:
    """Return the API that `docs/` and `examples/` below `root` show."""
    docs = root / "docs"
    names = {("Python", name) for name in list_python_names(root)}
    return {*names, *list_parameters(docs), *list_options(docs), *list_table_rows(docs)}


def list_python_names(root: Path) -> Iterator[str]:
    """Yield each dotted name below `elanus`, with the modules that lead to it."""
    for file in (*root.glob("docs/**/*.md"), *root.glob("examples/*/*.py")):
        text = file.read_text("utf-8")
        names = re.findall(r"\belanus(?:\.\w+)+", text)
        for module, grouped, listed in re.findall(r"^ *from (elanus[\w.]*) import (?:\(([^)]+)\)|(.+))", text, re.M):
            names += [f"{module}.{name.split()[0]}" for name in (grouped or listed).split(",") if name.strip()]
        for parts in (name.split(".") for name in names):
            yield from (".".join(parts[:length]) for length in range(2, len(parts) + 1))


def list_parameters(docs: Path) -> Iterator[Shown]:
    """Yield each function and method of the Python reference with each of its parameters."""
    for function, parameters in SIGNATURE.findall((docs / "reference/python.md").read_text("utf-8")):
        yield from ((function, name) for name in re.findall(r"(\w+): ", parameters))


def list_options(docs: Path) -> Iterator[Shown]:
    """Yield each command with its name, and with each of its options."""
    for section in (docs / "reference/commands.md").read_text("utf-8").split("\n## elanus ")[1:]:
        command = section.partition("\n")[0]
        yield "commands", f"elanus {command}"
        for first, *_ in _read_rows(section):
            yield from ((command, option) for option in re.findall(r"(?<![\w-])--?[a-z][\w-]*", first))


def list_table_rows(docs: Path) -> Iterator[Shown]:
    """Yield the names in the tables of `TABLE_PAGES`, the settings' defaults, and the routes' body keys."""
    for page in TABLE_PAGES:
        for first, second, *_ in _read_rows((docs / page).read_text("utf-8")):
            for name in CODE.findall(first):
                yield "Python" if name.startswith("elanus.") else page, name
                if page == "reference/settings.md":
                    yield f"the default {second}", name
                elif page == "reference/rest.md":
                    yield from ((name, key) for key in CODE.findall(second))


def _read_rows(text: str) -> list[list[str]]:
    return [line[2:].split(" | ") for line in text.splitlines() if line.startswith("| `")]
