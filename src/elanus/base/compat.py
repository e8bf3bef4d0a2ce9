"""Keeps the import paths and names of earlier releases working. Elanus itself never uses them.

`compat_aliases.txt` lists the aliases, one per line. Entries are only ever appended: a target that moved again is
resolved through its own entry.

    old.module new.module            both paths import the same module object
    module:* other.module            names that `module` lacks are looked up in `other.module`
    module:Old New                   a top-level name; `other.module:New` if it moved too
    module:Class.old new             a method or attribute
    module:function(old) new         a keyword argument; also `Class(old)` and `Class.method(old)`
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from functools import reduce, wraps
from importlib import import_module
from importlib.machinery import ModuleSpec
from operator import attrgetter
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final, cast

if TYPE_CHECKING:
    from importlib.abc import Loader  # Importing it at run time would take a third of `import elanus`.

ALIASES_FILE: Final = os.path.join(os.path.dirname(__file__), "compat_aliases.txt")


class AliasFinder:
    """A meta path finder for the modules that the alias table names."""

    def __init__(self, table: str) -> None:
        entries = [line.split() for line in table.splitlines()]
        self.moved = {old: new for old, new in entries if ":" not in old}
        self.members: dict[str, list[tuple[str, str]]] = {}
        for old, new in entries:
            module, _, member = old.partition(":")
            if member:
                self.members.setdefault(self._current(module), []).append((member, new))

    def _current(self, module: str) -> str:
        while module in self.moved:
            module = self.moved[module]
        return module

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return None for modules without aliases. A module that was split up is recreated empty."""
        if name in self.moved:
            return ModuleSpec(name, cast("Loader", _MovedLoader(self._current(name))))
        if name not in self.members:
            return None
        others = (finder.find_spec(name, path, target) for finder in sys.meta_path if finder is not self)
        spec = next(filter(None, others), None) or ModuleSpec(name, None)
        spec.loader = cast("Loader", _AliasingLoader(spec.loader, self.members[name]))
        return spec


class _MovedLoader:
    def __init__(self, current: str) -> None:
        self._current = current

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(self._current)


class _AliasingLoader:
    """Runs the module's own loader, if the module still exists, and then adds its aliases."""

    def __init__(self, own: Loader | None, members: Sequence[tuple[str, str]]) -> None:
        self._own = own
        self._members = members

    def __getattr__(self, name: str) -> Any:
        return getattr(self._own, name)

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return None if self._own is None else self._own.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        if self._own is not None:
            self._own.exec_module(module)
        _add_aliases(module, self._members)


def _add_aliases(module: ModuleType, members: Sequence[tuple[str, str]]) -> None:
    parts = [new for old, new in members if old == "*"]
    renamed = {old: new for old, new in members if old.isidentifier()}

    def find(name: str) -> object:
        if name in renamed:
            home, _, path = renamed[name].rpartition(":")
            return attrgetter(path)(import_module(home) if home else module)
        if not name.startswith("__"):  # The import system probes dunder names, which must not load the parts.
            for part in map(import_module, parts):
                if hasattr(part, name):
                    return getattr(part, name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = find
    if module.__spec__ is not None and module.__spec__.origin is None:
        vars(module)["__all__"] = [name for part in parts for name in vars(import_module(part)) if name[0] != "_"]
    for old, new in members:
        path, _, argument = old.removesuffix(")").partition("(")
        *outer, name = path.split(".")
        holder: Any = reduce(getattr, outer, module)
        if argument:
            if isinstance(getattr(holder, name), type):
                holder, name = getattr(holder, name), "__init__"
            setattr(holder, name, _accepting(getattr(holder, name), argument, new))
        elif outer:
            setattr(holder, name, _MemberAlias(new))


class _MemberAlias:
    """A descriptor that forwards to another attribute of the same object."""

    def __init__(self, current: str) -> None:
        self._current = current

    def __get__(self, instance: object, owner: type) -> object:
        return getattr(owner if instance is None else instance, self._current)

    def __set__(self, instance: object, value: object) -> None:
        setattr(instance, self._current, value)


def _accepting(function: Callable[..., Any], old: str, new: str) -> Callable[..., Any]:
    """Wrap `function` so that it also takes its argument `new` by the keyword `old`."""

    @wraps(function)
    def call(*arguments: Any, **keywords: Any) -> Any:
        if old in keywords:
            keywords[new] = keywords.pop(old)
        return function(*arguments, **keywords)

    vars(call)["renamed_arguments"] = {**getattr(function, "renamed_arguments", {}), old: new}
    return call


def install() -> None:
    """Register the finder, and add their aliases to the modules that are already imported."""
    with open(ALIASES_FILE, encoding="utf-8") as file:
        finder = AliasFinder(file.read())
    sys.meta_path.insert(0, finder)
    for name in sys.modules.keys() & finder.members.keys():
        _add_aliases(sys.modules[name], finder.members[name])
