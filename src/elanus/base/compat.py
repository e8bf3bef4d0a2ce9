"""Keeps the import paths, names and keyword arguments of earlier releases working. Elanus itself never uses them.

`compat_aliases.txt` lists the aliases, one per line. A target that is moved or renamed again is resolved through its
own line, and a line whose class or function no longer exists has no effect.

    old.module new.module            both paths import the same module object
    module:* other.module            names that `module` lacks are looked up in `other.module`
    module:Old New                   a top-level name; `other.module:New` if it moved too
    module:Class.old new             a method or attribute; a subclass outside Elanus may override either name
    module:function(old) new         a keyword argument; also `Class(old)` and `Class.method(old)`
    module:function(*) legacy:name   an adapter with the released parameters, for calls that the current ones reject
    module:function(0=T) legacy:name the same, and also for calls whose argument 0 is of a type named T (or `T|U`);
                                     `!T` stands for any other type

The last three are call aliases. They alone cost anything when they are not used, because they wrap the function. So
Elanus's own processes suspend them until a plug-in is loaded, and the client's request path has none.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from importlib import import_module
from importlib.machinery import ModuleSpec
from operator import attrgetter
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final, cast

if TYPE_CHECKING:
    from importlib.abc import Loader  # Importing it at run time would take a third of `import elanus`.

ALIASES_FILE: Final = os.path.join(os.path.dirname(__file__), "compat_aliases.txt")
_CO_COROUTINE: Final = 0x80  # of `inspect`, which is slow to import


class AliasFinder:
    """A meta path finder for the modules that the alias table names."""

    def __init__(self, table: str | None = None) -> None:
        """Parse the text of an alias table, by default that of `ALIASES_FILE`."""
        if table is None:
            with open(ALIASES_FILE, encoding="utf-8") as file:
                table = file.read()
        words = table.split()
        entries = list(zip(words[::2], words[1::2], strict=True))
        self.moved = {old: new for old, new in entries if ":" not in old}
        self.members: dict[str, list[tuple[str, str]]] = {}
        """The (old, new) pairs of each module. Members and calls are under their owner's current name."""
        self._renamed: dict[tuple[str, str], str] = {}
        nested = []
        for old, new in entries:
            module, _, member = old.partition(":")
            if "." in member or "(" in member:
                nested.append((module, member, new))
            elif member:
                module = _follow(self.moved, module)
                self.members.setdefault(module, []).append((member, new))
                self._renamed[module, member] = new
        for module, member, new in nested:
            name = member.partition("(")[0].partition(".")[0]
            module, current = self.locate(module, name)
            self.members.setdefault(module, []).append((current + member[len(name) :], new))
        self._wraps_calls = True
        self._replaced: list[tuple[object, str, object]] = []
        """The (owner, name, former value) of each attribute that a wrapper replaced."""

    def locate(self, module: str, name: str) -> tuple[str, str]:
        """Return the current module and name of a top-level name."""
        module = _follow(self.moved, module)
        while (new := self._renamed.get((module, name))) is not None:
            home, _, name = new.rpartition(":")
            module = _follow(self.moved, home or module)
        return module, name

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return None for modules without aliases. A module that was split up is recreated empty."""
        if name in self.moved:
            return ModuleSpec(name, cast("Loader", _MovedLoader(_follow(self.moved, name))))
        if name not in self.members:
            return None
        others = (finder.find_spec(name, path, target) for finder in sys.meta_path if finder is not self)
        spec = next(filter(None, others), None) or ModuleSpec(name, None, is_package=True)
        spec.loader = cast("Loader", _AliasingLoader(spec.loader, self))
        return spec

    def add_aliases(self, module: ModuleType) -> None:
        """Give a freshly imported module its aliases."""
        members = self.members.get(module.__name__, ())
        _add_names(module, members)
        _add_members(module, members)
        if self._wraps_calls:
            self._wrap_calls(module)

    def set_call_aliases(self, *, enabled: bool) -> None:
        """Add or remove the call aliases, in the modules that are imported and in later ones."""
        if enabled == self._wraps_calls:
            return
        self._wraps_calls = enabled
        if enabled:
            modules = [module for name, module in list(sys.modules.items()) if name.partition(".")[0] == "elanus"]
            modules = list(dict.fromkeys(modules))  # A moved module is listed under each of its paths.
            wrappers = {id(old): new for module in modules for old, new in self._wrap_calls(module)}
            for module in modules:  # Other modules may have imported the functions by name.
                for name, value in list(vars(module).items()):
                    if id(value) in wrappers:
                        self._replace(module, name, wrappers[id(value)])
        else:
            while self._replaced:
                setattr(*self._replaced.pop())

    def _wrap_calls(self, module: ModuleType) -> list[tuple[object, object]]:
        """Wrap the module's functions that have call aliases. Return the pairs of function and wrapper."""
        members = self.members.get(module.__name__, ())
        renamed = {old: f"{old.partition('.')[0]}.{new}" for old, new in members if "." in old and "(" not in old}
        functions: dict[str, dict[str, str]] = {}
        for old, new in members:
            path, _, keyword = old.removesuffix(")").partition("(")
            if keyword:
                functions.setdefault(_follow(renamed, path), {})[keyword] = new
        wrapped = []
        for path, keywords in functions.items():
            outer, _, name = path.rpartition(".")
            owner: Any = vars(module).get(outer) if outer else module
            if isinstance(cls := getattr(owner, "__dict__", {}).get(name), type):
                owner, name = cls, "__new__" if issubclass(cls, tuple) else "__init__"
            if (function := getattr(owner, "__dict__", {}).get(name)) is not None:
                wrapper = _wrap(function, keywords)
                self._replace(owner, name, wrapper)
                wrapped.append((function, wrapper))
        return wrapped

    def _replace(self, owner: object, name: str, value: object) -> None:
        self._replaced.append((owner, name, vars(owner)[name]))
        setattr(owner, name, value)


def _follow(renamed: Mapping[str, str], name: str) -> str:
    while name in renamed:
        name = renamed[name]
    return name


class _MovedLoader:
    def __init__(self, current: str) -> None:
        self._current = current

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(self._current)


class _AliasingLoader:
    """Runs the module's own loader, if the module still exists, and then adds its aliases."""

    def __init__(self, own: Loader | None, finder: AliasFinder | None = None) -> None:
        self._own = own
        self._finder = finder or AliasFinder()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._own, name)

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return None if self._own is None else self._own.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        if self._own is not None:
            self._own.exec_module(module)
        self._finder.add_aliases(module)


def _add_names(module: ModuleType, members: Sequence[tuple[str, str]]) -> None:
    parts = [new for old, new in members if old == "*"]
    renamed = {old: new for old, new in members if old.isidentifier()}
    if not parts and not renamed:
        return

    def find(name: str) -> object:
        if name in renamed:
            return load(renamed[name]) if ":" in renamed[name] else attrgetter(renamed[name])(module)
        if not name.startswith("__"):  # The import system probes dunder names, which must not load the parts.
            for part in map(import_module, parts):
                if hasattr(part, name):
                    return getattr(part, name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = find
    if module.__spec__ is not None and module.__spec__.origin is None:
        vars(module)["__all__"] = [name for part in parts for name in vars(import_module(part)) if name[0] != "_"]


def _add_members(module: ModuleType, members: Sequence[tuple[str, str]]) -> None:
    classes: dict[type, dict[str, str]] = {}
    for old, new in members:
        outer, _, name = old.partition(".")
        cls = vars(module).get(outer)
        if name.isidentifier() and isinstance(cls, type) and name not in vars(cls):
            classes.setdefault(cls, {})[name] = new
    for cls, renamed in classes.items():
        for old, new in renamed.items():
            setattr(cls, old, MemberAlias(cls, old, _follow(renamed, new)))
        _honour_overrides(cls, list(renamed))


class MemberAlias:
    """A descriptor that forwards to another attribute of the same object, or to a function `module:name` of it."""

    def __init__(self, cls: type, old: str, current: str) -> None:
        self._cls = cls
        self._old = old
        self.current = current

    def __get__(self, instance: object, owner: type) -> object:
        path = self.current
        if ":" in path:
            return load(path).__get__(instance, owner)
        overriding = [cls for cls in owner.__mro__ if not isinstance(vars(cls).get(self._old, self), MemberAlias)]
        if overriding and issubclass(overriding[-1], self._cls):
            # This is `super().old` in an override, which also serves as the current name: do not call it again.
            return getattr(super(overriding[-1], owner if instance is None else instance), path)
        return attrgetter(path)(owner if instance is None else instance)

    def __set__(self, instance: object, value: object) -> None:
        if ":" in self.current and isinstance(target := load(self.current), property):
            target.__set__(instance, value)
        else:
            setattr(instance, self.current, value)


class AssignableAliases(type):
    """The metaclass of a class that programs assign to, which a descriptor cannot intercept."""

    def __setattr__(cls, name: str, value: object) -> None:
        alias = vars(cls).get(name)
        super().__setattr__(alias.current if isinstance(alias, MemberAlias) else name, value)


def _honour_overrides(base: type, old_names: Sequence[str]) -> None:
    """Make a user's subclass that overrides a method under its old name override the current name too."""
    own = vars(base).get("__init_subclass__")

    def __init_subclass__(cls: type, **keywords: Any) -> None:
        (own.__get__(None, cls) if own else super(base, cls).__init_subclass__)(**keywords)  # type: ignore[arg-type]
        if cls.__module__.partition(".")[0] != "elanus":
            for old in vars(cls).keys() & old_names:
                if (current := vars(base)[old].current).isidentifier() and current not in vars(cls):
                    setattr(cls, current, vars(cls)[old])

    base.__init_subclass__ = classmethod(__init_subclass__)  # type: ignore[arg-type,assignment,method-assign]


def _wrap(function: Any, aliases: Mapping[str, str]) -> Any:
    """Wrap `function` so that it also accepts its released calls. `aliases` are its lines of the table."""
    if isinstance(function, classmethod | staticmethod):
        return type(function)(_wrap(function.__func__, aliases))
    renamed = {old: _follow(aliases, old) for old in aliases if old.isidentifier()}
    rule, adapter = next(((old, new) for old, new in aliases.items() if old not in renamed), ("", ""))
    position, _, types = rule.partition("=")
    type_names = types.removeprefix("!").split("|")

    def has_released_type(argument: object) -> bool:
        return (type(argument).__name__ in type_names) != types.startswith("!")

    def call(*arguments: Any, **keywords: Any) -> Any:
        if not types or not any(map(has_released_type, arguments[int(position) :][:1])):
            current = keywords
            if keywords and not renamed.keys().isdisjoint(keywords):  # An old keyword wins: see `dataclasses.replace`.
                current = {name: value for name, value in keywords.items() if name not in renamed}
                current |= {renamed[name]: value for name, value in keywords.items() if name in renamed}
            try:
                return function(*arguments, **current)
            except TypeError as error:
                if not adapter or (error.__traceback__ and error.__traceback__.tb_next):  # It came from the body.
                    raise
        return load(adapter)(*arguments, **keywords)

    async def call_async(*arguments: Any, **keywords: Any) -> Any:
        return await call(*arguments, **keywords)

    is_async = isinstance(function, FunctionType) and function.__code__.co_flags & _CO_COROUTINE
    wrapper: Callable[..., Any] = wraps(function)(call_async if is_async else call)
    vars(wrapper).update(renamed_arguments=renamed, adapter=adapter)
    for name in ("cache_info", "cache_clear"):
        if hasattr(function, name):
            vars(wrapper)[name] = getattr(function, name)
    return wrapper


def load(target: str) -> Any:
    """Import the object that the table names as `module:name`."""
    module, _, path = target.partition(":")
    return attrgetter(path)(import_module(module))


def install() -> None:
    """Register the finder, and add their aliases to the modules that are already imported."""
    finder = AliasFinder()
    sys.meta_path.insert(0, finder)
    finder.set_call_aliases(enabled=False)
    for name in sys.modules.keys() & finder.members.keys():
        finder.add_aliases(sys.modules[name])
    finder.set_call_aliases(enabled=True)


def set_call_aliases(*, enabled: bool) -> None:
    """Suspend the call aliases in a process that runs only Elanus's code, or restore them before it runs other code.

    Suspend them before importing the rest of Elanus, whose tables would hold on to the wrappers."""
    for finder in sys.meta_path:
        if isinstance(finder, AliasFinder):
            finder.set_call_aliases(enabled=enabled)
