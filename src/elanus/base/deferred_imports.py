"""Puts off importing modules that the importers name but rarely use, so that an embedded store opens sooner.

Within `defer_imports`, importing such a module yields a stand-in, and importing one of its listed names yields a
placeholder. Both import the real module when they are first used, on any thread. So the table only decides what is
loaded when: a name that it does not list is the real one, at the cost of the import.

A placeholder can be called, tested with `isinstance` and used in annotations. Do not list a constant, a base class or
an exception.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from types import ModuleType
from typing import Any


class _DeferredModule(ModuleType):
    """Stands in for a module. It is in `sys.modules` only while imports are being deferred."""

    def __init__(self, name: str, placeholders: Collection[str]) -> None:
        super().__init__(name)
        vars(self).update({one: _Placeholder(one, (), {"_deferred": self}) for one in placeholders})

    def __getattr__(self, name: str) -> Any:
        if name == "__path__":  # The import system asks every module.
            raise AttributeError(name)
        value = vars(self)[name] = _resolve(self, name)
        return value


class _Placeholder(type):
    """Stands in for a function or class of the module `_deferred`. It is a class, so that annotations accept it."""

    _deferred: _DeferredModule

    def __call__(cls, *arguments: Any, **keywords: Any) -> Any:
        return _resolve(cls._deferred, cls.__name__)(*arguments, **keywords)

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, _resolve(cls._deferred, cls.__name__))


def _resolve(module: _DeferredModule, name: str) -> Any:
    _withdraw(module)
    return getattr(import_module(module.__name__), name)


def _withdraw(module: _DeferredModule) -> None:
    if sys.modules.get(module.__name__) is module:
        del sys.modules[module.__name__]


@contextmanager
def defer_imports(table: Mapping[str, Collection[str]]) -> Iterator[None]:
    """Defer the block's imports of these modules, each listed with the names that get placeholders.

    No other thread may import meanwhile.
    """
    deferred = {name: _DeferredModule(name, names) for name, names in table.items() if name not in sys.modules}
    sys.modules.update(deferred)
    try:
        yield
    finally:
        for name, module in deferred.items():
            _withdraw(module)
            for placeholder in table[name]:  # From now on, `module.name` is the real one.
                del vars(module)[placeholder]
