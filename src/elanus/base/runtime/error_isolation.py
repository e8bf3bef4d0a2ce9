"""Confines an unexpected error to the operation that raised it: a DDL operation, a job, or work on one collection.

A crashed task takes its process down. If the cause is in stored state, the restarted process would crash again. So an
operation requested by a user fails on its own: the error is reported, the waiting caller receives it, and other
operations continue.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from elanus.base.errors import ElanusError, InvariantError, UnforeseenError
from elanus.base.runtime.interfaces import Tasks


@contextmanager
def isolate_errors(tasks: Tasks, name: str) -> Iterator[None]:
    """Report untyped exceptions and InvariantError raised in the block, and re-raise them as UnforeseenError."""
    try:
        yield
    except Exception as error:
        if isinstance(error, ElanusError) and not isinstance(error, InvariantError):
            raise
        tasks.report(name, error)
        what = error.message if isinstance(error, ElanusError) else f"{type(error).__name__}: {error}"
        raise UnforeseenError(f"{name} failed with an internal server error (see the server log): {what}") from error
