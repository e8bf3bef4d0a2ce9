"""The error that the readers of tables and of documents share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from elanus.base.errors import ElanusError


class UnreadableError(ElanusError):
    """The file cannot be read. The message says what to do."""


@contextmanager
def reporting_parser_errors(path: str) -> Iterator[None]:
    """Report whatever a parser raises on a damaged file as UnreadableError."""
    try:
        yield
    except ElanusError, KeyboardInterrupt, GeneratorExit, MemoryError:
        raise
    except BaseException as error:  # A panic in a Rust library is no Exception.
        if isinstance(error, OSError) and error.filename:
            raise
        raise UnreadableError(f"{path} cannot be read: {error or type(error).__name__}") from error
