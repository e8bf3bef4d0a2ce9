"""Compatibility with released versions: commands, options, setting defaults, routes, names and calls.

`tools/list_api.py` records them in `released*.txt`. Anything renamed or moved needs a line in
`base/compat_aliases.txt`, whose forms `base/compat.py` describes.
"""

import inspect
import re
import sys
from importlib import import_module
from pathlib import Path

import pytest
from elanus.base.compat import AliasFinder, MemberAlias
from tools import list_api

from elanus.app import cli

ALIASES = AliasFinder()
LINES = (Path(__file__).parent / "released/commands_and_routes.txt").read_text(encoding="utf-8").splitlines()
COMMANDS = [line.removeprefix("$ elanus ").split() for line in LINES if line.startswith("$")]
ABBREVIATIONS = {"--i", "--in", "--sh", "--de", "--k", "--ke"}
"""Options of `elanus import` that its help leaves out."""
SETTINGS = [line for line in LINES if " = " in line]
ROUTES = [line for line in LINES if line.startswith("/")]
MODULES = [line.split() for line in (Path(__file__).parent / "released/names.txt").read_text("utf-8").splitlines()]


@pytest.mark.parametrize("words", COMMANDS, ids=lambda words: words[0])
def test_commands_keep_their_options(words, capsys):
    with pytest.raises(SystemExit):
        cli.main([words[0], "--help"] if words[1:] else ["--help"])
    assert set(words) - ABBREVIATIONS <= set(re.findall(r"[\w-]+", capsys.readouterr().out))


def test_import_keeps_its_abbreviations():
    (line,) = (line for line in list_api.commands() if line.startswith("$ elanus import "))
    assert set(line.split()) >= ABBREVIATIONS


def test_settings_keep_their_defaults():
    assert set(SETTINGS) <= set(list_api.setting_defaults())


def test_routes_are_still_served():
    assert set(ROUTES) <= set(list_api.routes())


@pytest.mark.slow
def test_every_released_module_and_top_level_name_imports():
    faults = []
    for module, *names in MODULES:
        try:
            imported = import_module(module)
        except ImportError as error:
            faults.append(f"{module}: {error}; add `{module} NEW_MODULE` to the aliases")
            continue
        missing = (f"{module}:{name}" for name in names if not hasattr(imported, name))
        faults += [f"{name} is missing; add `{name} NEW_MODULE:NEW_NAME` to the aliases" for name in missing]
    assert not faults, "\n" + "\n".join(faults)


@pytest.mark.slow
def test_every_released_call_binds():
    breaks = list_api.find_breaks()
    lines = [one.problem for one in breaks if not one.alias]
    if aliases := [one.alias for one in breaks if one.alias]:
        lines += ["If these were only renamed, `python tools/list_api.py --aliases` appends them:", *aliases]
    if lines:
        pytest.fail("\n".join(["The aliases are in src/elanus/base/compat_aliases.txt.", *lines]), pytrace=False)


@pytest.mark.slow
def test_old_and_new_path_are_the_same_module():
    for old, new in ALIASES.moved.items():
        assert import_module(old) is import_module(new)


@pytest.mark.slow
def test_every_alias_resolves_and_hides_no_current_name():
    for name, members in ALIASES.members.items():
        if name.rpartition(".")[2] in list_api.WINDOWS_ONLY and sys.platform != "win32":
            continue
        module = import_module(name)
        for old, new in members:
            if old == "*":
                import_module(new)
            elif old.isidentifier():
                assert old not in vars(module), f"{name}.{old} was reused for something else"
                assert hasattr(module, old), f"the target of {name}:{old} is gone; correct or delete its alias"
            elif "(" in old:
                path, _, keyword = old.removesuffix(")").partition("(")
                outer, _, function = path.rpartition(".")
                if hasattr(owner := vars(module).get(outer) if outer else module, function):
                    current = [one.name for one in list_api.parameters_of(owner, function) or ()]
                    assert keyword not in current, f"{name}:{old} is a current parameter; delete its alias"
            elif inspect.isclass(cls := vars(module).get(old.partition(".")[0])):
                member = old.partition(".")[2]
                is_alias = isinstance(vars(cls)[member], MemberAlias) and member not in list_api.assigned_attributes(
                    cls
                )
                assert is_alias, f"{name}:{old} is a current member; delete its alias"


@pytest.mark.parametrize(
    ("then", "now", "problem", "aliases"),
    [
        ("a,b=", "a,b=,c=,*,d=", "", {}),
        ("a,b=,*,c=", "x,b=,*,y=", "", {"a": "x", "c": "y"}),
        ("a,/", "x,/", "", {}),
        ("*,a,b", "b,a", "", {}),
        ("a,b", "b,a", "a is at another position", {}),
        ("a,b=", "a,*,b=", "it takes fewer positional arguments", {}),
        ("a", "a,/", "a is no longer a keyword", {}),
        ("a,*,b=", "a", "b is gone", {}),
        ("a,b=", "a,b", "b needs a default", {}),
        ("a", "a,*,b", "b needs a default", {}),
        ("a,**b", "a", "it takes no more *args or **kwargs", {}),
    ],
)
def test_comparison_finds_each_kind_of_break(then, now, problem, aliases):
    found = list_api.compare_parameters(list_api.parse_parameters(then), list_api.parse_parameters(now))
    assert found == (problem, aliases)


def test_a_constant_that_elanus_no_longer_uses_keeps_its_value() -> None:
    assert import_module("elanus.nodes.coordinator.balance.segment_balancer").MOVES_MAX == 4
