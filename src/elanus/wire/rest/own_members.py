"""Reads the members of Elanus's own routes, which honour or refuse a word that limits a request."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from elanus.model.errors import BadParameterError
from elanus.model.limiting_words import NAME_CHARACTERS_MAX, advise, find_limit, fold_name, is_empty

UNKNOWN_MEMBERS_MAX: Final = 256
"""In one body. Each is compared with all limiting words."""


class OwnMembers:
    """Renames the members of one body, and collects those that are ignored."""

    def __init__(self) -> None:
        self.ignored: list[str] = []

    def rename(self, members: Mapping[str, Any], accepted_names: Iterable[str]) -> dict[str, Any]:
        """Return the members under their accepted names. Raises BadParameterError if a limit would be dropped."""
        names = {fold_name(name): name for name in accepted_names}
        renamed: dict[str, Any] = {}
        for spelling, value in members.items():
            word = fold_name(spelling)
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

    def _ignore(self, spelling: str, value: Any, accepted_names: Iterable[str]) -> None:
        if len(self.ignored) >= UNKNOWN_MEMBERS_MAX:
            raise BadParameterError(f"the body has more than {UNKNOWN_MEMBERS_MAX} unknown members: remove them")
        limit = None if is_empty(value) else find_limit(spelling)
        if limit is None:
            self.ignored.append(spelling[:NAME_CHARACTERS_MAX])
            return
        advice = advise(limit, accepted_names, "this route")
        raise BadParameterError(f"the member {spelling} would have no effect, so nothing was done: {advice}")


def _choose_limit(name: str, first: Any, second: Any) -> Any:
    """Return the value of a limit that was given in two spellings."""
    if is_empty(first):
        return second
    if is_empty(second) or first == second:
        return first
    raise BadParameterError(f"{name} is given twice, in two spellings and with different values: keep one")


def check_query(parameters: Iterable[tuple[str, str]]) -> None:
    """Raise BadParameterError if a URL's query has a limit, since the routes read only their body."""
    for name, value in parameters:
        if value.lower() not in ("false", "0") and find_limit(name):
            raise BadParameterError(f"{name} would have no effect in the URL, so nothing was done: put it in the body")
