"""Finds the examples of a page and runs them as a reader would, in order, in the current directory.

| In the page | What happens |
|---|---|
| `python` block | It runs in the page's namespace. A `text` block right after it is its expected output. |
| `console` block | Each `$` command must succeed, and print the lines shown below it. |
| any block with `title="NAME"` | It is saved as that file. |
| `<!-- pymilvus 3 -->` before a block | With an older pymilvus, the page is skipped from there on. |
| `<!-- not run: REASON -->` before a block | Python is only compiled; `elanus` commands are only parsed. |

In expected output, `…` matches anything. `elanus serve` starts a server, which the following examples then use.
"""

from __future__ import annotations

import io
import json
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any, NamedTuple

import pymilvus
import pytest

from elanus.app import cli
from elanus.app.config import settings
from tests.support.servers import COMMAND_S_MAX, LocalServer, elanus

BLOCK = re.compile(
    r'^(?:<!-- (?P<mark>[^\n]*) -->\n)?```(?P<language>\w*)(?: title="(?P<file>[^"]+)")?\n(?P<text>.*?)^```\n'
    r"(?:\n```text\n(?P<output>.*?)^```\n)?",
    re.MULTILINE | re.DOTALL,
)
COMMAND = re.compile(r"^\$ ((?:.*\\\n)*.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
DEFAULT_PORT = ":19530"


class Example(NamedTuple):
    """One fenced block."""

    mark: str
    language: str
    file: str
    text: str
    output: str


def examples_of(page: Path) -> list[Example]:
    """Return the blocks of a page that are run or saved."""
    found = (Example(**match.groupdict("")) for match in BLOCK.finditer(page.read_text(encoding="utf-8")))
    return [one for one in found if one.file or one.language in ("python", "console")]


def commands_of(example: Example) -> Iterator[tuple[str, str]]:
    """Yield each command of a console block with the output shown for it."""
    for command, shown in COMMAND.findall(example.text):
        yield command.replace("\\\n", " "), shown


def assert_shows(printed: str, shown: str) -> None:
    """Assert that the output is what the page shows, ignoring the amount of white space."""
    first, *others = (re.escape(" ".join(part.split())) for part in shown.split("…"))
    # The earliest match of a middle part leaves most for the rest, so an atomic group never tries a later one.
    middle = "".join(f"(?>.*?{part})" for part in others[:-1])
    pattern = f"{first}{middle}.*{others[-1]}" if others else first
    assert re.fullmatch(pattern, " ".join(printed.split())), f"the page shows\n{shown}\nbut the output is\n{printed}"


def check_syntax(example: Example) -> None:
    """Check an example that cannot run here: Python must compile, and commands must have valid options and settings."""
    if example.language == "python":
        compile(example.text, "example", "exec")
    for command, _ in commands_of(example):
        program, *words = shlex.split(command, comments=True)
        if program == "elanus":
            for name, _ in getattr(cli.parser().parse_args(words), "assignments", ()):
                settings.explain(name)


class Reader:
    """Follows one page against a server. `serve` starts another one from options and a data directory."""

    def __init__(self, server: LocalServer, serve: Callable[..., LocalServer]) -> None:
        self._server = server
        self._serve = serve
        self._names: dict[str, Any] = {}

    def follow(self, example: Example) -> None:
        """Run one example."""
        if example.mark.startswith("not run: "):
            check_syntax(example)
        elif example.mark == "pymilvus 3" and pymilvus.__version__.startswith("2."):
            pytest.skip("the rest of the page needs pymilvus 3")
        elif example.file:
            Path(example.file).parent.mkdir(exist_ok=True)
            Path(example.file).write_text(example.text, encoding="utf-8")
        elif example.language == "python":
            with redirect_stdout(io.StringIO()) as printed:
                exec(compile(self._addressed(example.text), example.text, "exec"), self._names)
            assert_shows(printed.getvalue(), example.output or "…")
        else:
            for command, shown in commands_of(example):
                assert_shows(self._run(self._addressed(command)), self._addressed(shown) or "…")

    def close(self) -> None:
        """Close the clients that the examples opened."""
        for value in self._names.values():
            if isinstance(value, pymilvus.MilvusClient):
                value.close()

    def _addressed(self, text: str) -> str:
        return text.replace(DEFAULT_PORT, ":" + self._server.address.rpartition(":")[2])

    def _run(self, command: str) -> str:
        program, *words = shlex.split(command, comments=True)
        if program == "elanus" and words[0] == "serve":
            self._server = self._serve(*words[1:], directory=Path(f"data-{self._server.address}").absolute())
            return self._server.announcement
        if program == "elanus":
            done = elanus(*words)
        else:
            done = subprocess.run(command, shell=True, capture_output=True, text=True, timeout=COMMAND_S_MAX)
        assert done.returncode == 0, f"{command}\n{done.stderr}"
        if program == "curl" and "/vectordb/" in command:
            assert json.loads(done.stdout)["code"] == 0, f"{command}\n{done.stdout}"
        return done.stdout
