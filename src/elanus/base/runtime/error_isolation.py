"""Errors that nobody foresaw, kept to the work that met them: a definition, a job, what is done for one collection.

A task that dies takes its process down, and what killed it may be stored: the process that starts next would meet it
again. So work that users ask for ends by itself. Its fault is reported, whoever waits for it is told, and what others
asked for goes on.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from elanus.base.errors import ElanusError, InvariantError, UnforeseenError
from elanus.base.runtime.interfaces import Tasks


@contextmanager
def contained(tasks: Tasks, name: str) -> Iterator[None]:
    """Within it every error is a typed one: UnforeseenError takes the place of one that is not, and of a broken
    invariant."""
    try:
        yield
    except Exception as error:
        if isinstance(error, ElanusError) and not isinstance(error, InvariantError):
            raise
        tasks.report(name, error)
        what = error.message if isinstance(error, ElanusError) else f"{type(error).__name__}: {error}"
        raise UnforeseenError(f"{name} met a fault of the server's own, which its log tells of: {what}") from error
