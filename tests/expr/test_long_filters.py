"""Long filters use parser fast paths and are bound once, with the same results as the general path."""

from __future__ import annotations

import random
from unittest.mock import patch

import numpy as np
import pytest

from elanus.base.lru import LruCache
from elanus.expr import FilterError, evaluate, filters, parse_filter
from elanus.expr.parsing import lexer
from tests.expr.reference import SCHEMA, Document, MemorySource

NAMES = ("pk", "i8", "i64", "f", "d", "b", "s", "j", "ai", "as_", "i32", "ts", "$meta")
ROWS = [
    {
        "pk": n,
        "i64": (7, -3, 0, None)[n % 4],
        "f": n / 2,
        "s": ("a", "b'c", "==", "", "é", None)[n % 6],
        "i32": n,
        "ts": 0,
    }
    | {"j": Document((1, "a", [7], 7, None)[n % 5])}
    for n in range(60)
]
SOURCE = MemorySource([{name: row.get(name) for name in NAMES} for row in ROWS])
LITERALS = ("'a'", '"b\'c"', "'=='", "''", "7", "-3", "0", "1.5", "'é'", r"'a\'b'", "true", "9223372036854775808")
TERMS = ("{name} == {value}", "{name}=={value}", "({name} == {value})", "{name} != {value}", "{name} == {value} + 1")


def outcome(text: str, templates: dict[str, object] | None = None) -> list[int] | str:
    """Return the matching rows, or the error message."""
    try:
        return np.flatnonzero(evaluate(parse_filter(text, SCHEMA, templates), SOURCE)).tolist()
    except FilterError as error:
        return error.message.partition("error: ")[2]


def chained(random_: random.Random) -> str:
    """Return an `or` chain, mostly of equalities on one field, sometimes nested in another expression."""
    name = random_.choice(("i64", "s", "f", "j", "unknown"))
    kinds = random_.choice((LITERALS, ("1", "2", "30"), ("'x'", "'y'")))
    terms = [TERMS[0].format(name=name, value=random_.choice(kinds)) for _ in range(random_.randint(2, 12))]
    if random_.random() < 0.5:
        position = random_.randrange(len(terms))
        terms[position] = random_.choice(TERMS).format(name=random_.choice(("pk", name)), value=random_.choice(kinds))
    text = random_.choice((" or ", " OR ", "||", " ||  ")).join(terms)
    return random_.choice(("{}", "not ({})", "pk > 1 and {}", "{} and pk > 1", "pk > 1 or {}", "({}) == true")).format(
        text
    )


@pytest.mark.extended
def test_equality_chain_fast_path_matches_general_path(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both paths give the same tree or the same error."""
    random_ = random.Random(11)
    shortened = 0
    for _ in range(600):
        text = chained(random_)
        monkeypatch.setattr(lexer, "_CHAIN_TEXT_MIN", 1 << 30)
        plain = outcome(text)
        filters.cached_filter.cache_clear()
        filters.parsed_tree.cache_clear()
        monkeypatch.setattr(lexer, "_CHAIN_TEXT_MIN", 0)
        shortened += any(token.kind == "chain" for token in _tokens(text))
        assert outcome(text) == plain, text
        filters.cached_filter.cache_clear()
        filters.parsed_tree.cache_clear()
    assert shortened > 100


def _tokens(text: str) -> list[lexer.Token]:
    try:
        return lexer.tokenize(text)
    except FilterError:
        return []


@pytest.mark.parametrize("separator", [",", ", ", " ,\n"])
@pytest.mark.parametrize("field", ["i64", "f", "j", "s"])
def test_long_integer_lists_match_templates(field: str, separator: str) -> None:
    """Such lists are parsed in chunks."""
    numbers = [7 * number - 9000 * 7 for number in range(12_000)]
    text = f"{field} in [{separator.join(map(str, numbers))}]"
    assert outcome(text) == outcome(f"{field} in {{numbers}}", {"numbers": numbers})


@pytest.mark.extended
@pytest.mark.parametrize("end", ["1,,2", "1 2", "01", "1, x", "99999999999999999999", "1.5", "1,", "-", "'a'"])
def test_long_mixed_lists_use_general_path(end: str) -> None:
    """An invalid or non-integer element at the end is noticed."""
    short, long = outcome(f"f in [1, {end}]"), outcome(f"f in [{'1, ' * 20_000}{end}]")
    assert isinstance(short, list) == isinstance(long, list)
    assert isinstance(short, str) or short == long


def _id(name: str) -> int:
    return next(field.field_id for field in SCHEMA.fields if field.name == name)


def test_long_lists_of_strings_are_sorted_by_their_bytes() -> None:
    """Arrow and Python must agree on the order."""
    texts = [f"{number % 977}é{number}" if number % 3 else f"{number}\U0001f600" for number in range(3000)]
    found = filters.field_values(parse_filter(f"s in {texts + texts}", SCHEMA), _id("s"))
    assert found == sorted(texts, key=str.encode)


def test_long_filter_cache_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """A read binds a long filter once; the oldest entries are evicted when the cache is full."""
    monkeypatch.setattr(filters, "_LONG_FILTERS", LruCache(bytes_max=100_000))
    texts = [f"pk in {list(range(start, start + 6000))}" for start in range(100_000, 400_000, 100_000)]
    first = parse_filter(texts[0], SCHEMA)
    assert parse_filter(texts[0], SCHEMA) is first
    for text in texts[1:]:
        parse_filter(text, SCHEMA)
    assert parse_filter(texts[0], SCHEMA) is not first
    huge = f"pk in {list(range(100_000, 120_000))}"
    assert parse_filter(huge, SCHEMA) is not parse_filter(huge, SCHEMA)


@pytest.mark.parametrize("odd", ["", "é", "a]b", "tab\there", "it's", "x, y", "["])
def test_a_list_of_strings_keeps_every_character(odd: str) -> None:
    texts = [f"document-{number:027}" for number in range(500)] + [odd]
    text = "s in [" + ", ".join(f'"{text}"' for text in texts) + "]"
    assert filters.field_values(parse_filter(text, SCHEMA), _id("s")) == sorted(texts)
    assert filters.parsing_us(text, None) < filters.parsing_us("x" * len(text), None) / 20


def test_a_long_filter_is_measured_once() -> None:
    text = " or ".join(f"text_match(name, {{q}}) and id == {key}" for key in range(1000))
    with patch.object(filters, "tokenize", side_effect=filters.tokenize) as tokenize:
        assert filters.estimate_parsed_bytes(text, {}, 1_000_000) < 2_000_000  # An incomplete count is not cached.
        sizes = [filters.estimate_parsed_bytes(text, {"q": query}, 1 << 40) for query in ("", "", "word")]
    assert tokenize.call_count == 2
    assert 2_000_000 < sizes[0] == sizes[1] == sizes[2] - 1000 * 4 * filters._ANALYZED_CHARACTER_BYTES
