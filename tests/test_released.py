"""Compatibility with released versions: commands, options, setting defaults and public signatures.

`released.txt` lists them (`=...` marks an optional argument), and `tools/list_api.py` extends it at each release.
Anything renamed or moved needs an entry in `base/compat_aliases.txt`.
"""

import inspect
import re
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from tools.list_api import routes

from elanus.app import cli
from elanus.app.config import settings

LINES = (Path(__file__).parent / "released.txt").read_text(encoding="utf-8").splitlines()
COMMANDS = [line.removeprefix("$ elanus ").split() for line in LINES if line.startswith("$")]
SETTINGS = [line for line in LINES if " = " in line]
ROUTES = [line for line in LINES if line.startswith("/")]
MODULES = [line.split() for line in (Path(__file__).parent / "released_names.txt").read_text("utf-8").splitlines()]
OFFERED = [line for line in LINES if line.startswith("elanus.")]


@pytest.mark.parametrize("words", COMMANDS, ids=lambda words: words[0])
def test_commands_keep_their_options(words, capsys):
    with pytest.raises(SystemExit):
        cli.main([words[0], "--help"] if words[1:] else ["--help"])
    assert set(words) <= set(re.findall(r"[\w-]+", capsys.readouterr().out))


def test_settings_keep_their_defaults():
    assert set(SETTINGS) <= {f"{one.name} = {one.default!r}" for one in settings.describe()}


def test_routes_are_still_served():
    assert set(ROUTES) <= set(routes())


@pytest.mark.slow
def test_every_released_module_and_top_level_name_imports():
    names = [f"{module}.{name}" for module, *defined in MODULES for name in ("__name__", *defined)]
    faults = [f"{name}: {fault}" for name in names if (fault := fault_of(name, "", ""))]
    assert not faults, "\n" + "\n".join(faults)


@pytest.mark.slow
def test_released_signatures_are_compatible():
    faults = [f"{line}: {fault}" for line in OFFERED if (fault := fault_of(*line.partition("(")))]
    assert not faults, "\n" + "\n".join(faults)


def fault_of(name: str, opening: str, arguments: str) -> str:
    """Return why a program that uses this name would fail, or '' if it would not."""
    try:
        holder, found = resolved(name)
    except (ImportError, AttributeError) as error:
        return str(error)
    if not opening:
        return ""
    now = inspect.signature(found)
    if inspect.isclass(holder) and inspect.isfunction(inspect.getattr_static(holder, found.__name__)):
        now = now.replace(parameters=list(now.parameters.values())[1:])
    function = found.__init__ if inspect.isclass(found) else found
    former = {new: old for old, new in getattr(function, "renamed_arguments", {}).items()}
    now = now.replace(parameters=[one.replace(name=former.get(one.name, one.name)) for one in now.parameters.values()])
    then = inspect.signature(eval(f"lambda {arguments.removesuffix(')')}: None"))
    return refusal(now, then)


def resolved(name: str) -> tuple[Any, Any]:
    """Return the owner of a dotted name and the object it refers to."""
    module, _, last = name.rpartition(".")
    try:
        holder = import_module(module)
    except ModuleNotFoundError:
        holder = resolved(module)[1]
    return holder, getattr(holder, last)


def refusal(now: inspect.Signature, then: inspect.Signature) -> str:
    """Return why a call that was valid for `then` would now fail or change meaning."""
    named = [one for one in then.parameters.values() if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)]
    in_order = [one.name for one in named if one.kind is not one.KEYWORD_ONLY]
    try:
        now.bind(**{one.name: 0 for one in named if one.default is one.empty})
        now.bind(**{one.name: 0 for one in named})
        positions = now.bind(*in_order, **{one.name: 0 for one in named if one.kind is one.KEYWORD_ONLY}).arguments
    except TypeError as error:
        return str(error)
    return "" if all(positions.get(name) == name for name in in_order) else f"the order is {list(now.parameters)}"
