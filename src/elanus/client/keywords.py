"""Refuses the keywords that would limit a call, but that pymilvus drops without a word, as it does any unknown one."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from functools import wraps
from inspect import Parameter, getattr_static, iscoroutinefunction, isfunction, signature
from typing import Any, Final

from pymilvus.exceptions import ParamError

from elanus.client.signatures import QueryOptions, SearchOptions, UpsertOptions
from elanus.model.limiting_words import Limit, advise, find_limit, find_write_limit, is_empty

_FORWARDED: Final[Mapping[str, tuple[str, ...]]] = {"delete": ("pks",), "describe_index": ("timestamp",)}
"""The limiting keywords that a method honours although its signature lacks them."""
_STRICT_METHODS: Final = ("explain", "why_not")
"""They take the keywords of other methods, and refuse any that they do not know."""
_ROW_METHODS: Final = (
    *("search", "hybrid_search", "query", "get", "insert", "upsert", "delete"),
    *("query_iterator", "search_iterator"),
)
"""The methods whose keywords are all known. Others pass theirs on as the parameters of a field or an index."""
_WRITE_METHODS: Final = ("delete", "update", "undelete")
_ROW_KEYWORDS: Final = frozenset(
    (
        *SearchOptions.__annotations__,
        *QueryOptions.__annotations__,
        *UpsertOptions.__annotations__,
        *("_async", "_callback", "schema", "cluster_id", "collection_id", "context", "expr_params", "hints"),
        *("graceful_time", "analyzer_name", "iterator_cp_file", "reduce_stop_for_best", "iterator", "db_name"),
    )
)
_READ_ADVICE: Final = (
    "read an earlier state with elanus.read(client, name, as_of=...), or restore it with `elanus fork --as-of`"
)


def as_of_error(method: str) -> Exception:
    """Return the error for a call of `method` with `as_of`."""
    error: Exception = ParamError(message=f"{method} does not take as_of: {_READ_ADVICE}")
    return error


class KeywordCheck:
    """Checks the keywords of one method. A call whose keywords are all in `accepted` need not be checked."""

    def __init__(self, name: str, method: Callable[..., Any]) -> None:
        self._name = name
        parameters = signature(method).parameters.values()
        self._parameters = [parameter.name for parameter in parameters if parameter.kind is not Parameter.VAR_KEYWORD]
        options = _ROW_KEYWORDS - {"ids"} if name in _ROW_METHODS else ()
        self._find_limit = find_write_limit if name in _WRITE_METHODS else find_limit
        honoured = (option for option in options if not self._find_limit(option))
        self.accepted = frozenset((*self._parameters, *_FORWARDED.get(name, ()), *honoured))

    def __call__(self, keywords: Mapping[str, Any]) -> None:
        """Raise ParamError if the method would drop a limit, and warn of other keywords that it drops."""
        for keyword, value in keywords.items():
            if keyword in self.accepted or is_empty(value):
                continue
            if limit := self._find_limit(keyword):
                raise ParamError(message=f"{self._name} does not take {keyword}: {self._advise(limit)}")
            if self._name in _ROW_METHODS:
                warnings.warn(f"{self._name} does not know the keyword {keyword}", RuntimeWarning, stacklevel=3)

    def _advise(self, limit: Limit) -> str:
        if limit is Limit.TIME and "as_of" not in self.accepted:
            return _READ_ADVICE
        if limit is Limit.FILTER and self._name == "hybrid_search":
            return "give each AnnSearchRequest the filter as expr"
        if limit is Limit.FILTER and self._name == "get":
            return "use query with filter"
        if limit is Limit.RANGE and "search_params" in self._parameters:
            return "put radius and range_filter into search_params"
        return advise(limit, self._parameters, "it")


def guard_keywords[C: type](client_class: C) -> C:
    """Make the public methods that a client class inherits check their keywords."""
    for name in dir(client_class):
        is_inherited = name not in vars(client_class) and isfunction(getattr_static(client_class, name))
        if is_inherited and not name.startswith("_") and name not in _STRICT_METHODS:
            setattr(client_class, name, _guard(client_class, name))
    return client_class


def _guard(client_class: Any, name: str) -> Callable[..., Any]:
    inherited = getattr(client_class, name)
    check = KeywordCheck(name, inherited)

    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        check(kwargs)
        return getattr(super(client_class, self), name)(*args, **kwargs)

    async def call_async(self: Any, *args: Any, **kwargs: Any) -> Any:
        check(kwargs)
        return await getattr(super(client_class, self), name)(*args, **kwargs)

    return wraps(inherited)(call_async if iscoroutinefunction(inherited) else call)
