"""Confines an unexpected error to the operation that raised it: a DDL operation, a job, or work on one collection.

A crashed task takes its process down. If the cause is in stored state, the restarted process would crash again. So an
operation requested by a user fails on its own: the error is reported, the waiting caller receives it, and other
operations continue.
"""

from __future__ import annotations

from contextlib import AbstractContextManager

from elanus.base.errors import ElanusError, InvariantError, UnforeseenError
from elanus.base.runtime.interfaces import Tasks


def isolate_errors(tasks: Tasks, name: str) -> AbstractContextManager[None, None]:
    """Report untyped exceptions and InvariantError raised in the block, and re-raise them as UnforeseenError.

    The result has no state, so it may be entered again.
    """
    return _Isolation(tasks, name)


class _Isolation:
    """A class, because every write enters three of these and a generator costs four times as much."""

    __slots__ = ("_name", "_tasks")

    def __init__(self, tasks: Tasks, name: str) -> None:
        self._tasks = tasks
        self._name = name

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        is_typed = isinstance(error, ElanusError) and not isinstance(error, InvariantError)
        if is_typed or not isinstance(error, Exception):
            return
        name = self._name
        self._tasks.report(name, error)
        what = error.message if isinstance(error, ElanusError) else f"{type(error).__name__}: {error}"
        raise UnforeseenError(f"{name} failed with an internal server error (see the server log): {what}") from error
