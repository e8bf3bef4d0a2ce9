"""Record the released API in `tests/released/`, and compare the working tree with it.

    python tools/list_api.py                   at a release: add what the working tree offers
    python tools/list_api.py --commit COMMIT   add the signatures of an earlier release
    python tools/list_api.py --aliases         after renaming parameters: add their aliases, matched by position

The records hold the union of all releases. A signature is `name(parameters)` with `=` for a default; properties, enum
members and attributes have no parentheses. This file also runs against earlier releases, so it imports Elanus's modules
only where it uses them.
"""

from __future__ import annotations

import argparse
import ast
import dataclasses
import dis
import enum
import inspect
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from functools import cache, cached_property
from importlib import import_module
from inspect import Parameter
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, ParamSpec, TypeVar

import elanus

TESTS = Path(__file__).resolve().parents[1] / "tests"
SOURCE = Path(elanus.__file__).parent
SIGNATURES_FILE = TESTS / "released/signatures.txt"
REMOVED_FILE = TESTS / "released/removed.txt"
WINDOWS_ONLY = ("win32", "windows", "windows_security")
NATIVE_MARK = "native_role"
"""The attribute of functions that only compiled code calls. They cannot be wrapped."""

PUBLIC_MODULES = (
    "elanus.functions.rankers",
    "elanus.testing.conformance.analyzer",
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


# --- recording --------------------------------------------------------------------------------------------------------
def commands() -> Iterator[str]:
    """Yield each command with its long options."""
    parser = import_module("elanus.app.cli").parser()
    (subparsers,) = (action for action in parser._actions if isinstance(action, argparse._SubParsersAction))
    for name, command in subparsers.choices.items():
        options = [option for action in command._actions for option in action.option_strings]
        yield " ".join(["$ elanus", name, *(one for one in options if one.startswith("--") and one != "--help")])


def routes() -> Iterator[str]:
    """Yield each path of Milvus's REST API, and each of Elanus's own."""
    paths, version1 = import_module("elanus.wire.rest.paths"), import_module("elanus.wire.rest.version1")
    yield from (f"/v2/vectordb/{path}" for path in paths.PATHS)
    yield from (f"/v1/vector/{path}" for path in (*version1.GET_PATHS, *version1.POST_PATHS))
    yield from (f"/elanus/{path}" for path in import_module("elanus.wire.rest.elanus_paths").ELANUS_PATHS)
    yield from (f"/elanus/{path}" for path in import_module("elanus.wire.serving.backup_http").PATHS)


def setting_defaults() -> Iterator[str]:
    """Yield each setting with its default."""
    return (f"{one.name} = {one.default!r}" for one in import_module("elanus.app.config.settings").describe())


def module_names() -> Iterator[str]:
    """Yield the name of each module of the package."""
    for file in sorted(SOURCE.rglob("*.py")):
        if file.stem not in ("__main__", *WINDOWS_ONLY):
            yield ".".join(file.relative_to(SOURCE.parent).with_suffix("").parts).removesuffix(".__init__")


def parameters_of(owner: object, name: str) -> list[Parameter] | None:
    """Return what a caller passes to `owner.name`, or None if Python code does not declare that."""
    member = getattr(owner, name)
    if hasattr(member, NATIVE_MARK):
        return None
    if inspect.isclass(member):
        is_written = inspect.isfunction(member.__init__) or inspect.isfunction(member.__new__)
        if getattr(member, "_is_protocol", False) or issubclass(member, enum.Enum):
            return None
        if not is_written and not hasattr(member, "__struct_fields__"):
            return [] if member.__init__ is object.__init__ and member.__new__ is object.__new__ else None
    elif not inspect.isfunction(inspect.unwrap(getattr(member, "__func__", member))):
        return None
    takes_self = inspect.isclass(owner) and inspect.isfunction(resolve_member(owner, name)[2])
    return list(inspect.signature(member).parameters.values())[takes_self:]


def format_parameters(parameters: list[Parameter] | None) -> str:
    """Return the parameter list without annotations, default values and spaces."""
    if parameters is None:
        return ""
    bare = [
        one.replace(annotation=one.empty, default=one.empty if one.default is one.empty else ...) for one in parameters
    ]
    return str(inspect.Signature(bare)).replace("Ellipsis", "").replace(" ", "")


def assigned_attributes(cls: type) -> list[str]:
    """Return the attributes that the class's own methods assign."""
    functions = (inspect.unwrap(value) for value in vars(cls).values() if inspect.isfunction(value))
    instructions = [one for function in functions for one in dis.get_instructions(function)]
    return [
        store.argval
        for load, store in pairwise(instructions)
        if store.opname == "STORE_ATTR" and "self" in (load.argval, *str(load.argrepr).split(", ")[-1:])
    ]


def class_members(cls: type, *, with_attributes: bool) -> Iterator[str]:
    """Yield the methods and properties that a class defines."""
    if issubclass(cls, enum.Enum):
        yield from cls.__members__
    for name, value in vars(cls).items():
        if isinstance(value, property | cached_property):
            yield name
        elif inspect.isfunction(value) or isinstance(value, classmethod | staticmethod):
            yield name + format_parameters(parameters_of(cls, name))
    if with_attributes:
        yield from assigned_attributes(cls)


def signatures() -> Iterator[str]:
    """Yield one line per function, class and member. Plain attributes count only in `elanus.testing`."""
    for module in map(import_module, module_names()):
        for name, value in list(vars(module).items()):
            is_own = getattr(value, "__module__", None) == module.__name__ and getattr(value, "__name__", "") == name
            if name.startswith("_") or not is_own or not callable(value):
                continue
            yield f"{module.__name__}:{name}{format_parameters(parameters_of(module, name))}"
            if inspect.isclass(value):
                members = class_members(value, with_attributes=module.__name__.startswith("elanus.testing"))
                yield from (f"{module.__name__}:{name}.{one}" for one in members if not one.startswith("_"))


def top_level_names() -> Iterator[str]:
    """Yield a line with each module's name and its public functions and classes, and one with its constants, if any."""
    for module in map(import_module, module_names()):
        body = ast.parse(Path(inspect.getfile(module)).read_text(encoding="utf-8")).body
        defined = [one.name for one in body if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)]
        yield " ".join([module.__name__, *dict.fromkeys(name for name in defined if not name.startswith("_"))])
        constants = [
            name for name in assigned_names(body) if not isinstance(getattr(module, name), TypeVar | ParamSpec)
        ]
        if constants:
            yield " ".join([module.__name__, *dict.fromkeys(constants)])


def assigned_names(body: Iterable[ast.stmt]) -> Iterator[str]:
    """Yield the public upper-case names to which these statements assign a value."""
    for statement in body:
        targets = statement.targets if isinstance(statement, ast.Assign) else []
        if isinstance(statement, ast.AnnAssign) and statement.value is not None:
            targets = [statement.target]
        names = (node.id for target in targets for node in ast.walk(target) if isinstance(node, ast.Name))
        yield from (name for name in names if name.isupper() and not name.startswith("_"))


def extend(file: Path, lines: Iterable[str]) -> None:
    """Append the lines that the file lacks."""
    present = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
    file.write_text("".join(f"{line}\n" for line in dict.fromkeys([*present, *lines])), encoding="utf-8")


def read_signatures() -> list[tuple[str, str]]:
    """Return the recorded (module, signature) pairs. The file has a line per module, then its signatures indented."""
    pairs, module = [], ""
    for line in SIGNATURES_FILE.read_text(encoding="utf-8").splitlines():
        if line.startswith(" "):
            pairs.append((module, line.strip()))
        else:
            module = line
    return pairs


def record_signatures(lines: Iterable[str]) -> None:
    """Add `module:signature` lines to the record, under the current names of their modules and top-level names."""
    finder = import_module("elanus.base.compat").AliasFinder()
    modules: dict[str, set[str]] = {}
    for module, signature in [*read_signatures(), *(line.split(":") for line in lines)]:
        name = signature.partition("(")[0].partition(".")[0]
        home, current = finder.locate(module, name)
        if "." in current:  # A function that became a method is still called as a function.
            home, current = module, name
        if signature != name:  # `released/names.txt` has the bare names.
            modules.setdefault(home, set()).add(current + signature.removeprefix(name))
    text = "".join("\n ".join([module, *sorted(modules[module])]) + "\n" for module in sorted(modules))
    SIGNATURES_FILE.write_text(text, encoding="utf-8")


def signatures_at(commit: str) -> list[str]:
    """Return the signatures of a commit, which is imported in a subprocess."""
    archive = subprocess.run(["git", "archive", commit, "src"], cwd=TESTS.parent, capture_output=True, check=True)
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["tar", "-xC", directory], input=archive.stdout, check=True)
        environment = os.environ | {"PYTHONPATH": f"{directory}/src"}
        return subprocess.check_output([sys.executable, __file__, "--print"], env=environment, text=True).split()


# --- comparing --------------------------------------------------------------------------------------------------------
class Break(NamedTuple):
    """A released call that fails today."""

    problem: str
    alias: str = ""
    """The line of the alias table that repairs it, if that can be derived."""


def aliases_file() -> Path:
    return SOURCE / "base" / "compat_aliases.txt"


def resolve_member(cls: type, name: str) -> tuple[type, str, Any]:
    """Follow aliases, and return the class that defines a member, its current name, and its raw value or None."""
    owner = next((base for base in cls.__mro__ if name in vars(base)), cls)
    value = vars(owner).get(name)
    if type(value).__name__ != "MemberAlias":
        return owner, name, value
    if ":" in value.current:
        return owner, name, import_module("elanus.base.compat").load(value.current)
    return resolve_member(cls, value.current)


@cache
def attributes_of(cls: type) -> frozenset[str]:
    """Return the names of a class's fields, and of the attributes that its methods assign."""
    declared = (name for base in cls.__mro__ for name in inspect.get_annotations(base))
    return frozenset([*dir(cls), *declared, *(name for base in cls.__mro__[:-1] for name in assigned_attributes(base))])


def bound_protocol(cls: type, name: str) -> type | None:
    """Return the protocol from which the constructor gives each instance the call `name`, through `attach_calls`."""
    constructor = inspect.unwrap(cls.__init__)
    if not inspect.isfunction(constructor) or "attach_calls" not in constructor.__code__.co_names:
        return None
    names = constructor.__code__.co_names
    scopes = [constructor.__globals__, vars(import_module("elanus.nodes.protocols.contracts"))]
    mentioned = (scope.get(one) for scope in scopes for one in names)
    return next((one for one in mentioned if getattr(one, "_is_protocol", False) and hasattr(one, name)), None)


def is_public(cls: type) -> bool:
    return cls.__module__ in PUBLIC_MODULES or cls.__module__.startswith("elanus.testing")


def is_plugin_contract(cls: type) -> bool:
    """Return whether plug-ins implement the class without inheriting from it, so that no alias can reach them."""
    return getattr(cls, "_is_protocol", False) and is_public(cls) and not cls.__module__.startswith("elanus.testing")


def removed_members() -> set[tuple[type, str]]:
    """Return the lines of `released/removed.txt` as pairs of a class and `.member`, `.method(…)` or `(…)`."""
    removed = set()
    for line in REMOVED_FILE.read_text(encoding="utf-8").splitlines():
        if entry := line.partition("#")[0].strip():
            module, _, path = entry.partition(":")
            name = path.partition("(")[0].partition(".")[0]
            removed.add((getattr(import_module(module), name), path.removeprefix(name)))
    return removed


def find_breaks() -> list[Break]:
    """Return what keeps any released call from working."""
    removed = removed_members()
    breaks = [
        Break(f"{cls.__name__}{member} is public and cannot be removed") for cls, member in removed if is_public(cls)
    ]
    for module, signature in read_signatures():
        path, opening, parameters = signature.removesuffix(")").partition("(")
        name, _, member = path.partition(".")
        released = parameters if opening else None
        try:
            owner = import_module(module)
            value = getattr(owner, name)
        except (ImportError, AttributeError) as error:
            breaks.append(Break(f"{module}:{name} is missing ({error}); add `{module}:{name} NEW_MODULE:NEW_NAME`"))
            continue
        if not inspect.isclass(value) or not {(value, f".{member}"), (value, signature.removeprefix(name))} & removed:
            breaks += member_breaks(value, member, released) if member else call_breaks(owner, name, parameters)
    return list(dict.fromkeys(breaks))


def member_breaks(cls: type, member: str, released: str | None) -> Iterator[Break]:
    """Yield what keeps a released method or attribute from working."""
    key = f"{cls.__module__}:{cls.__name__}.{member}"
    _, current, value = resolve_member(cls, member)
    if is_plugin_contract(cls):
        today = format_parameters(parameters_of(cls, member)) if member in vars(cls) and current == member else None
        if today != ("" if released is None else f"({released})"):
            yield Break(f"{key}({released or ''}) is implemented by plug-ins and must stay exactly as released")
    elif getattr(cls, "_is_protocol", False) and not is_public(cls):
        return  # It cannot be called. Its implementations are checked.
    elif value is None and (protocol := bound_protocol(cls, current)):
        yield from member_breaks(protocol, current, released)
    elif value is None and current.partition(".")[0] not in attributes_of(cls):
        yield Break(f"{key} is missing; add `{key} NEW_NAME` or `{key} elanus.legacy.MODULE:ADAPTER` to the aliases")
    elif released is not None and isinstance(value, property | cached_property):
        yield Break(f"{key} was a method and is a property")
    elif released is not None and value is not None:
        yield from call_breaks(cls, member, released)


def call_breaks(owner: Any, name: str, released: str) -> Iterator[Break]:
    """Yield what keeps `owner.name` from accepting every call that the released parameters allowed."""
    parameters = parameters_of(owner, name)
    if parameters is None or format_parameters(parameters) == f"({released})":
        return
    key, function = definition_of(owner, name)
    if key.startswith("tests."):  # The test suite has replaced it. `--aliases` sees the real one.
        return
    aliases = getattr(function, "renamed_arguments", {})
    then = [one for one in parse_parameters(released) if one.default is one.empty or not one.name.startswith("_")]
    positional, separator, _ = released.partition(",*,")
    if separator and format_parameters(parameters).startswith(f"({positional},*,"):  # No position has changed.
        parameters = [one for one in parameters if one.default is one.empty or not one.name.startswith("_")]
    if adapter := getattr(function, "adapter", ""):
        adapted = inspect.signature(import_module("elanus.base.compat").load(adapter)).parameters
        if compare_parameters(then, [one for one in adapted.values() if one.name != "self"]) == ("", {}):
            return
    then = [one.replace(name=aliases.get(one.name, one.name)) for one in then]
    problem, renamed = compare_parameters(then, parameters)
    if renamed and not inspect.isfunction(inspect.unwrap(function)):
        problem = "a Struct's fields cannot have aliases"
    if problem:
        advice = f"keep the released call valid, or add `{key}(*) elanus.legacy.calls:ADAPTER` to the aliases"
        yield Break(f"{key}({released}) is now {format_parameters(parameters)}: {problem}; {advice}")
        return
    for old, new in renamed.items():
        yield Break(f"{key} lacks the keyword {old}", f"{key}({old}) {new}")
    cls = getattr(owner, name)
    if inspect.isclass(cls) and (dataclasses.is_dataclass(cls) or issubclass(cls, tuple)):
        for old, new in (renamed | aliases).items():
            if resolve_member(cls, old)[1] == old and old not in attributes_of(cls):
                yield Break(f"{key} lacks the field {old}", f"{key}.{old} {new}")


def definition_of(owner: Any, name: str) -> tuple[str, Any]:
    """Return the alias table's key for the code that runs when `owner.name` is called, and that function."""
    if inspect.isclass(owner):
        cls, current, value = resolve_member(owner, name)
        return f"{cls.__module__}:{cls.__name__}.{current}", getattr(value, "__func__", value)
    value = getattr(owner, name)
    if not inspect.isclass(value):
        return f"{value.__module__}:{value.__qualname__}", value
    cls, _, function = resolve_member(value, "__new__" if issubclass(value, tuple) else "__init__")
    cls = value if cls is object else cls
    return f"{cls.__module__}:{cls.__name__}", getattr(function, "__func__", function)


def parse_parameters(text: str) -> list[Parameter]:
    """Parse the inside of what `format_parameters` returns."""
    source = ",".join(f"{one}0" if one.endswith("=") else one for one in text.split(","))
    return list(inspect.signature(eval(f"lambda {source}: None")).parameters.values())


def compare_parameters(then: list[Parameter], now: list[Parameter]) -> tuple[str, dict[str, str]]:
    """Return why a call that fits `then` does not fit `now` ('' if it does), assuming the returned keyword aliases."""

    def of_kind(parameters: list[Parameter], *kinds: object) -> list[Parameter]:
        return [one for one in parameters if one.kind in kinds]

    positional = Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD
    variadic = Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD
    if not {one.kind for one in of_kind(then, *variadic)} <= {one.kind for one in now}:
        return "it takes no more *args or **kwargs", {}
    old_names, by_name = {one.name for one in then}, {one.name: one for one in now}
    if len(of_kind(then, *positional)) > len(of_kind(now, *positional)) and not of_kind(now, Parameter.VAR_POSITIONAL):
        return "it takes fewer positional arguments", {}
    pairs = list(zip(of_kind(then, *positional), of_kind(now, *positional), strict=False))
    unreleased = [one for one in of_kind(now, Parameter.KEYWORD_ONLY) if one.name not in old_names]
    for old in of_kind(then, Parameter.KEYWORD_ONLY):
        if old.name in by_name:
            pairs.append((old, by_name[old.name]))
        elif unreleased:
            pairs.append((old, unreleased.pop(0)))
        elif not of_kind(now, Parameter.VAR_KEYWORD):
            return f"{old.name} is gone", {}
    renamed = {}
    for old, new in pairs:
        if old.kind is not old.POSITIONAL_ONLY and new.kind is new.POSITIONAL_ONLY:
            return f"{old.name} is no longer a keyword", {}
        if old.kind is not old.POSITIONAL_ONLY and old.name not in (new.name, "_"):
            if old.name in by_name:
                return f"{old.name} is at another position", {}
            renamed[old.name] = new.name
    passed = {new.name for old, new in pairs if old.default is old.empty}
    required = [
        one.name for one in now if one.default is one.empty and one.kind not in variadic and one.name not in passed
    ]
    return (f"{required[0]} needs a default", {}) if required else ("", renamed)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--commit", help="record the signatures of this commit")
    modes.add_argument("--aliases", action="store_true", help="append the missing keyword aliases")
    modes.add_argument("--print", action="store_true", help="print the signatures of the importable Elanus")
    args = parser.parse_args()
    if args.print:
        print("\n".join(signatures()))
    elif args.commit:
        record_signatures(signatures_at(args.commit))
    elif args.aliases:
        breaks = find_breaks()
        with aliases_file().open("a", encoding="utf-8") as file:
            file.writelines(dict.fromkeys(f"{one.alias}\n" for one in breaks if one.alias))
        print("\n".join(f"added {one.alias}" if one.alias else f"BROKEN {one.problem}" for one in breaks))
    else:
        extend(TESTS / "released/names.txt", top_level_names())
        extend(TESTS / "released/commands_and_routes.txt", [*commands(), *setting_defaults(), *routes()])
        record_signatures(signatures())


if __name__ == "__main__":
    main()
