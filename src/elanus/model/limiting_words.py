"""Recognizes the names that limit what a request does, in any spelling. Dropping one would do more than was asked."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sized
from enum import Enum
from functools import lru_cache
from typing import Final

from elanus.model.errors import BadParameterError

CACHED_WORDS_MAX: Final = 1024
NAME_CHARACTERS_MAX: Final = 64
UNKNOWN_NAMES_MAX: Final = 256
"""Distinct ones in a body, or in one set of parameters. Each is compared with all limiting words."""
LONG_WORD_LETTERS_MIN: Final = 9
"""A word of this length may have two mistakes, and a shorter one only one."""


class Limit(Enum):
    """What a name limits. The value is for messages."""

    FILTER = "filter"
    KEYS = "list of keys"
    DRY_RUN = "dry run"
    EXPIRY = "expiry"
    PARTITION = "partition"
    DATABASE = "database"
    TIME = "time"
    RANGE = "range"
    COUNT = "limit on its rows"


QUERY_ADVICE: Final[Mapping[Limit, str]] = {
    Limit.FILTER: "pass it as the call's own filter (or expr)",
    Limit.KEYS: "list the keys in the call's own filter (or expr)",
    Limit.PARTITION: "pass it as the call's own partition_names (partitionNames over REST)",
}
SEARCH_ADVICE: Final[Mapping[Limit, str]] = {
    **QUERY_ADVICE,
    Limit.FILTER: "pass it as the search's own filter, which is expr in an AnnSearchRequest",
    Limit.RANGE: "put radius and range_filter into the search's parameters",
}
"""Where each limit belongs, for `check_ignored_parameters`."""


def _index(words_by_limit: dict[Limit, str]) -> dict[str, Limit]:
    return {word: limit for limit, words in words_by_limit.items() for word in words.split()}


_USUAL_WORDS: Final = _index(
    {
        Limit.FILTER: "filter expr expression where queryfilter usingexpr checkexpr",
        Limit.DRY_RUN: "dryrun",
        Limit.EXPIRY: "expires expiry expiration expiresin expiresat expiresinseconds ttlseconds",
        Limit.PARTITION: "partition partitions partitionname partitionnames",
        Limit.TIME: "asof timestamp",
    }
)
"""They are also recognized with typing mistakes."""
_OTHER_WORDS: Final = _index(
    {
        Limit.FILTER: "condition conditions predicate query selector using",
        Limit.KEYS: "id ids pk pks keys primarykey primarykeys",
        Limit.DRY_RUN: "dry preview simulate noop whatif validateonly checkonly countonly",
        Limit.EXPIRY: "ttl ttls ttlms lifetime lifetimes lifetimeseconds validfor validuntil notafter maxage duration",
        Limit.PARTITION: "partitionid partitionids partitiontag partitiontags",
        Limit.TIME: "at time before after since until olderthan newerthan starttime endtime pointintime "
        "traveltimestamp",
        Limit.RANGE: "radius rangefilter",
    }
)
_COMPOUNDS: Final = {
    Limit.FILTER: re.compile(r"(filter|where).*|.*(filters?|expr|expression)"),
    Limit.DRY_RUN: re.compile(r".*dryrun.*"),
    Limit.EXPIRY: re.compile(r"expir.*"),
    Limit.TIME: re.compile(r"asof.*"),
}
_TEMPLATE_VALUES: Final = re.compile(r".*(param|params|parameters|values)")
"""A filter fails by itself if the values of its placeholders are missing."""
_TUNING_WORDS: Final = frozenset(("filterthreshold", "iterativefilter"))
"""They choose how Milvus applies a filter, and not which rows match."""
_COUNT_WORDS: Final = frozenset(("limit", "offset", "topk", "maxrows", "maxcount"))
_DATABASE_WORDS: Final = frozenset(("db", "dbname", "database", "databasename"))


def fold_name(name: str) -> str:
    """Return a name without case and separators, so that snake case and camel case are equal."""
    return re.sub(r"[\s_-]", "", name.lower())


def find_limit(name: str) -> Limit | None:
    """Return what a member or keyword of this name would limit, if anything."""
    word = fold_name(name)
    if len(word) > NAME_CHARACTERS_MAX or word in _TUNING_WORDS or _TEMPLATE_VALUES.fullmatch(word):
        return None
    return _find_limit_of_word(word)


def find_write_limit(name: str) -> Limit | None:
    """Like `find_limit`, for a call that deletes or changes rows. A read that returns too many does no harm."""
    return Limit.COUNT if fold_name(name) in _COUNT_WORDS else find_limit(name)


def find_member_limit(name: str, *, is_write: bool = False) -> Limit | None:
    """Like `find_limit` or `find_write_limit`, for a REST body, which also names the database."""
    if fold_name(name) in _DATABASE_WORDS:
        return Limit.DATABASE
    return find_write_limit(name) if is_write else find_limit(name)


def check_ignored_parameters(ignored: Mapping[str, object], place: str, advice: Mapping[Limit, str]) -> None:
    """Raise BadParameterError if one of the parameters that `place` ignores would limit a read."""
    if len(ignored) > UNKNOWN_NAMES_MAX:
        raise BadParameterError(f"there are more than {UNKNOWN_NAMES_MAX} unknown names in {place}: remove them")
    for name, value in ignored.items():
        if not is_empty(value) and (limit := find_limit(name)):
            remedy = advice.get(limit) or f"this call takes no {limit.value}, so remove it"
            raise BadParameterError(f"{name} would have no effect in {place}, so nothing was done: {remedy}")


@lru_cache(CACHED_WORDS_MAX)
def _find_limit_of_word(word: str) -> Limit | None:
    if limit := _USUAL_WORDS.get(word) or _OTHER_WORDS.get(word):
        return limit
    for limit, pattern in _COMPOUNDS.items():
        if pattern.fullmatch(word):
            return limit
    for usual, limit in _USUAL_WORDS.items():
        if _is_within(word, usual, 2 if len(usual) >= LONG_WORD_LETTERS_MIN else 1):
            return limit
    return None


def _is_within(left: str, right: str, edits: int) -> bool:
    """Return whether this many insertions, deletions, replacements or swaps of letters make the words equal."""
    while left and right and left[0] == right[0]:
        left, right = left[1:], right[1:]
    if left == right:
        return True
    if edits < max(1, abs(len(left) - len(right))):
        return False
    rests = [(left[1:], right), (left, right[1:]), (left[1:], right[1:])]
    if left[:2] == right[1::-1]:
        rests.append((left[2:], right[2:]))
    return any(_is_within(*rest, edits - 1) for rest in rests)


def is_empty(value: object) -> bool:
    """Return whether a value limits nothing: None, False, 0, or an empty string or container."""
    if isinstance(value, Sized):
        return len(value) == 0
    return value is None or (isinstance(value, int | float) and not value)


def advise(limit: Limit, accepted_names: Iterable[str], receiver: str) -> str:
    """Return how to give this limit to a receiver that takes these names, or that it takes none."""
    accepted = [(find_limit(name), name) for name in accepted_names]
    if names := [name for kind, name in accepted if kind is limit]:
        return f"use {' or '.join(names)}"
    related = {Limit.FILTER: Limit.KEYS, Limit.KEYS: Limit.FILTER}.get(limit)
    if names := [name for kind, name in accepted if kind is not None and kind is related]:
        return f"{receiver} takes no {limit.value}, only {' or '.join(names)}"
    return f"{receiver} takes no {limit.value}"
