"""Client errors about indexes, with Milvus's codes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from elanus.base.errors import Action, ElanusError


class IndexParameterError(ElanusError):
    """The index definition is invalid."""

    code = 1100
    action = Action.FIX_REQUEST


class IndexTypeNotServedError(IndexParameterError):
    """The requested index type exists in Milvus, but Elanus does not support it."""

    action = Action.UNSUPPORTED


class IndexBuildError(ElanusError):
    """The index library failed to build an index from the given data and parameters. A retry would fail too."""

    code = 2099
    action = Action.FIX_REQUEST


class VectorCopyNeededError(IndexBuildError):
    """SQ8 codes rank these vectors badly, so the graph needs a second copy of them, for which no memory is reserved."""


class IndexPluginError(ElanusError):
    """A plug-in's index failed to load or to search, or broke its contract. A retry would fail too."""

    code = 2099
    action = Action.FIX_REQUEST


class MetricError(ElanusError):
    """A plug-in metric failed to score vectors. A retry would fail too."""

    code = 2099
    action = Action.FIX_REQUEST


class SearchParameterError(ElanusError):
    """The search parameters are invalid for the index."""

    code = 1100
    action = Action.FIX_REQUEST


@contextmanager
def as_build_error(index_type: str) -> Iterator[None]:
    """Turn any exception in the block, other than an ElanusError, into an IndexBuildError that names `index_type`."""
    try:
        yield
    except ElanusError:
        raise
    except Exception as error:
        raise IndexBuildError(f"{index_type}: {type(error).__name__}: {error}") from error
