"""The help lists every command with an example, and arguments have their further spellings."""

from __future__ import annotations

import argparse
import re
import shlex

import pytest

from elanus.app.cli import main, parser
from elanus.app.commands.command_table import COMMANDS, Implementation, import_command_module

PARSER = parser()


def test_the_bare_command_lists_all_commands(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main([])
    listed = re.findall(r"(?m)^  ([a-z][\w-]+) ", capsys.readouterr().out)
    assert listed[:4] == ["demo", "import", "search", "serve"]
    (subparsers,) = (action for action in PARSER._actions if isinstance(action, argparse._SubParsersAction))
    assert sorted(listed) == sorted(subparsers.choices)


@pytest.mark.parametrize("name", COMMANDS)
def test_the_help_has_a_valid_example(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        main([name, "--help"])
    words = shlex.split(capsys.readouterr().out.splitlines()[-1])
    assert words[:2] == ["elanus", name]
    action = PARSER.parse_args(words[1:]).action
    if isinstance(action, Implementation):
        assert callable(getattr(import_command_module(action.module), action.function))


@pytest.mark.parametrize(
    ("line", "equivalent"),
    [
        *((f"{name} my.db", f"{name} --from my.db") for name in ("status", "check", "ui", "stop", "promote")),
        ("check --json my.db", "check --from my.db --json"),
        ("serve --data my.db", "serve --from my.db"),
        ("repair my.db --from-backup backups", "repair my.db --from backups"),
        ("search films 'outer space' --from my.db", "search films outer space --from my.db"),
        ("search films 'outer space' --from my.db", "search films --from my.db outer space"),
        ("why-not films 7 'outer space' --from my.db", "why-not films 7 outer space --from my.db"),
    ],
)
def test_spellings_mean_the_same(line: str, equivalent: str) -> None:
    assert PARSER.parse_args(shlex.split(line)) == PARSER.parse_args(shlex.split(equivalent))


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("serch", "did you mean search"),
        ("check", "is required"),
        ("check a.db --from b.db", "not allowed with"),
        ("search films space --from my.db --filter year == 1", "elanus search: error: unrecognized arguments: == 1"),
    ],
)
def test_wrong_arguments_are_explained(line: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(line.split())
    assert message in capsys.readouterr().err
