"""Rejects `as_of` in pymilvus's methods, which ignore unknown keywords and would answer for the present."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from inspect import iscoroutinefunction
from typing import Any, Final, TypeVar

from pymilvus.exceptions import ParamError

C = TypeVar("C", bound=type)

_INHERITED: Final = (
    "hybrid_search",
    "query_iterator",
    "search_iterator",
    "get_collection_stats",
    "create_snapshot",
    "restore_snapshot",
)
"""The methods without a fast path in which a user might expect it to work."""


def as_of_error(method: str) -> Exception:
    """Return the error for a call of `method` with `as_of`."""
    error: Exception = ParamError(
        message=f"{method} does not take as_of: read an earlier state with elanus.read(client, name, as_of=...), "
        "or restore it with `elanus fork --as-of`"
    )
    return error


def reject_as_of(client_class: C) -> C:
    """Make a client class's inherited methods reject the keyword."""
    for name in _INHERITED:
        if hasattr(client_class, name):
            setattr(client_class, name, _guard(client_class, name))
    return client_class


def _guard(client_class: Any, name: str) -> Callable[..., Any]:
    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        if kwargs.get("as_of") is not None:
            raise as_of_error(name)
        return getattr(super(client_class, self), name)(*args, **kwargs)

    async def call_async(self: Any, *args: Any, **kwargs: Any) -> Any:
        return await call(self, *args, **kwargs)

    inherited = getattr(client_class, name)
    return wraps(inherited)(call_async if iscoroutinefunction(inherited) else call)
