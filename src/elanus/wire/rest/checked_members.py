"""Reads the members of the routes that honour or refuse a word that limits a request.

Those are Elanus's own routes, and Milvus's that read, write or delete. Its others ignore unknown members, as it does.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from functools import partial
from typing import Any, Final

from elanus.model.errors import BadParameterError
from elanus.model.limiting_words import (
    NAME_CHARACTERS_MAX,
    UNKNOWN_NAMES_MAX,
    Limit,
    advise,
    find_limit,
    find_member_limit,
    fold_name,
    is_empty,
)

_OPTION_GROUPS: Final = frozenset(("param", "params", "parameters", "options", "searchparam", "searchparams"))
"""Names under which a caller may nest a limit."""
_READS: Final = frozenset(("search", "hybrid_search", "advanced_search", "query", "get", "get_stats"))
_WRITES: Final = frozenset(("insert", "upsert", "delete", "drop", "truncate", "update", "undelete"))


class CheckedMembers:
    """Renames the members of one body, and collects those that are ignored.

    With `takes_snake_case`, names also match without their separators. `is_write`: the route deletes or changes rows.
    """

    def __init__(self, *, takes_snake_case: bool = True, is_write: bool = False) -> None:
        self._fold = fold_name if takes_snake_case else str.lower
        self._find_limit = partial(find_member_limit, is_write=is_write)
        self._unknown_names: set[str] = set()
        self.ignored: list[str] = []

    def rename(self, members: Mapping[str, Any], accepted_names: Iterable[str]) -> dict[str, Any]:
        """Return the members under their accepted names. Raises BadParameterError if a limit would be dropped."""
        names = {self._fold(name): name for name in accepted_names}
        renamed: dict[str, Any] = {}
        for spelling, value in members.items():
            word = self._fold(spelling)
            name = names.get("filter" if word == "expr" else word)
            if value is None:
                continue
            if name is None:
                self._ignore(spelling, value, names.values())
            elif name not in renamed:
                renamed[name] = value
            elif find_limit(name):
                renamed[name] = _choose_limit(name, renamed[name], value)
            elif spelling == name:
                renamed[name] = value
        return renamed

    def check_query(self, parameters: Iterable[tuple[str, str]]) -> None:
        """Raise BadParameterError if a URL's query has a limit, since the routes read only their body."""
        for name, value in parameters:
            if value.lower() not in ("false", "0") and self._find_limit(name):
                raise BadParameterError(
                    f"{name} would have no effect in the URL, so nothing was done: put it in the body"
                )

    def _ignore(self, spelling: str, value: Any, accepted_names: Collection[str]) -> None:
        nested = value if isinstance(value, dict) and fold_name(spelling) in _OPTION_GROUPS else {}
        self._unknown_names.update((spelling,), nested)
        if len(self._unknown_names) > UNKNOWN_NAMES_MAX:
            raise BadParameterError(f"the body has more than {UNKNOWN_NAMES_MAX} unknown members: remove them")
        for name, member in ((spelling, value), *nested.items()):
            limit = None if is_empty(member) else self._find_limit(name)
            # Some SDKs send their database to every route.
            if limit and (limit is not Limit.DATABASE or "dbName" in accepted_names):
                place = spelling if member is value else f"{spelling}.{name}"
                advice = _advise(limit, accepted_names)
                raise BadParameterError(f"the member {place} would have no effect, so nothing was done: {advice}")
        if spelling[:NAME_CHARACTERS_MAX] not in self.ignored:
            self.ignored.append(spelling[:NAME_CHARACTERS_MAX])


def choose_check(path: str, *, is_own: bool) -> CheckedMembers | None:
    """Return the check for one request to this route, or None if the route ignores every unknown member."""
    action = path.rpartition("/")[2]
    if is_own or action in _READS or action in _WRITES:
        return CheckedMembers(takes_snake_case=is_own, is_write=action in _WRITES)
    return None


def _advise(limit: Limit, accepted_names: Iterable[str]) -> str:
    names = list(accepted_names)
    if limit is Limit.RANGE and (group := next((one for one in ("searchParams", "params") if one in names), "")):
        return f"put radius and range_filter into {group}"
    if limit is Limit.DATABASE:
        return "use dbName"
    return advise(limit, names, "this route")


def _choose_limit(name: str, first: Any, second: Any) -> Any:
    """Return the value of a limit that was given in two spellings."""
    if is_empty(first):
        return second
    if is_empty(second) or first == second:
        return first
    raise BadParameterError(f"{name} is given twice, in two spellings and with different values: keep one")
