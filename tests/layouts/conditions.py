"""Random filters on the rows of `values`, each with its meaning in three-valued logic."""

from __future__ import annotations

import json
import operator
import re
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any, NamedTuple

from tests.layouts.values import Row, Values
from tests.model.filters import Filter

PATHS = (("a",), ("n",), ("s",), ("l",), ("o",), ("o", "x"), ("o", "é"), ("rare",), ("none",), ("l", 0), ("a", "x"))
LIST_PATHS = (("l",), ("l",), ("a",), ("o", "x"))
OPERATORS = {
    "==": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}


class Operand(NamedTuple):
    """A field or a JSON path. A null in `field` makes a condition on it unknown. `draw` returns a constant for it."""

    text: str
    field: str
    read: Callable[[Row], Any]
    draw: Callable[[], Any]

    def satisfies(self, text: str, holds: Callable[[Any], bool]) -> Filter:
        return Filter(text, lambda row: None if row[self.field] is None else holds(self.read(row)))


class Conditions:
    """Draws filters. `string_fields` grows when the collection gets a field."""

    def __init__(self, values: Values) -> None:
        self._values = values
        self._rng = values.rng
        self.string_fields = ["s", "long"]

    def draw(self, depth: int = 2) -> Filter:
        scalar, array = self._scalar_operand(), self._array_operand()
        kinds = [
            partial(self._comparison, scalar, *OPERATORS),
            partial(self._comparison, scalar, "=="),
            partial(self._membership, scalar),
            partial(self._containment, array),
            partial(self._alternatives, scalar),
            lambda: _join("or", self._values.several(partial(self._containment, array), 2, 3)),
            lambda: _join("and", [self._comparison(scalar, ">", ">="), self._comparison(scalar, "<", "<=")]),
            self._like,
            self._text_match,
            self._phrase_match,
            self._shape,
        ]
        if depth:
            inner = partial(self.draw, depth - 1)
            kinds += [lambda: _join(self._rng.choice(("and", "or")), self._values.several(inner, 2, 3))] * 4
            kinds += [lambda: negate(inner())] * 2
        return self._rng.choice(kinds)()

    def _scalar_operand(self) -> Operand:
        values = self._values
        fields = dict.fromkeys(self.string_fields, values.string) | {"i": values.integer, "id": values.integer}
        return self._operand(PATHS, fields)

    def _array_operand(self) -> Operand:
        values = self._values
        return self._operand(LIST_PATHS, {"ints": values.integer, "bytes": values.integer, "strings": values.string})

    def _operand(self, paths: Sequence[tuple[str | int, ...]], fields: dict[str, Any]) -> Operand:
        rng, values = self._rng, self._values
        if rng.random() < 0.45:
            name, draw = rng.choice(list(fields.items()))
            return Operand(name, name, operator.itemgetter(name), draw)
        draw = rng.choice((values.string, values.integer, values.number, values.scalar))
        if rng.random() < 0.15:
            return Operand("dyn", "id", lambda row: row.get("dyn"), draw)
        path = rng.choice(paths)
        text = "j" + "".join(f"[{_literal(step)}]" for step in path)
        return Operand(text, "j", lambda row: _follow(row["j"], path), draw)

    def _comparison(self, operand: Operand, *symbols: str) -> Filter:
        symbol, constant = self._rng.choice(symbols), operand.draw()
        if isinstance(constant, bool) and symbol != "!=":
            symbol = "=="
        text = f"{operand.text} {symbol} {_literal(constant)}"
        return operand.satisfies(text, lambda stored: _compare(stored, symbol, constant))

    def _membership(self, operand: Operand) -> Filter:
        drawn = self._values.several(operand.draw, 1, self._rng.choice((2, 7, 70, 400)))
        constants = [constant for constant in drawn if type(constant) is type(drawn[0])]
        is_negated = self._rng.random() < 0.25
        approximate = {*constants, *(float(constant) for constant in constants if type(constant) is int)}

        @lru_cache(None, typed=True)
        def is_member(stored: Any) -> bool:
            is_near = stored in approximate or (type(stored) is int and float(stored) in approximate)
            return is_near and any(_compare(stored, "==", constant) for constant in constants)

        def holds(stored: Any) -> bool:
            return is_negated != (not isinstance(stored, list | dict) and is_member(stored))

        return operand.satisfies(f"{operand.text} {'not in' if is_negated else 'in'} {_literal(constants)}", holds)

    def _alternatives(self, operand: Operand) -> Filter:
        kinds = (partial(self._comparison, operand, "=="), partial(self._membership, operand))
        return _join("or", self._values.several(lambda: self._rng.choice(kinds)(), 2, 4))

    def _containment(self, operand: Operand) -> Filter:
        suffix, count_max = self._rng.choice((("", 1), ("_any", 3), ("_any", 30), ("_all", 3)))
        constants = self._values.several(operand.draw, 1, count_max)
        combine = all if suffix == "_all" else any

        def holds(stored: Any) -> bool:
            elements = stored if isinstance(stored, list) else []
            return combine(any(_compare(element, "==", constant) for element in elements) for constant in constants)

        function = f"{'array' if operand.text == operand.field else 'json'}_contains{suffix}"
        return operand.satisfies(
            f"{function}({operand.text}, {_literal(constants if suffix else constants[0])})", holds
        )

    def _like(self) -> Filter:
        operand = self._operand(PATHS, dict.fromkeys(self.string_fields, self._values.string))
        form = self._rng.choice(("{}%", "%{}", "%{}%", "{}", "{}_", "%{}%1_"))
        pattern = form.format(self._values.string()[: self._rng.randint(1, 4)])
        wildcards = {b"%": b".*", b"_": b"."}
        pieces = (bytes([byte]) for byte in pattern.encode())
        regex = re.compile(b"".join(wildcards.get(piece) or re.escape(piece) for piece in pieces), re.S)
        text = f"{operand.text} like {_literal(pattern)}"
        return operand.satisfies(
            text, lambda stored: isinstance(stored, str) and bool(regex.fullmatch(stored.encode()))
        )

    def _draw_terms(self) -> list[str]:
        return list(dict.fromkeys(self._values.words(self._rng.randint(1, 3))))

    def _text_match(self) -> Filter:
        terms = self._draw_terms()
        count_min = self._rng.randint(1, len(terms))
        option = f", minimum_should_match={count_min}" if count_min > 1 else ""
        text = f"text_match(text, '{' '.join(terms)}'{option})"
        return Filter(text, lambda row: len(set(row["text"].split()).intersection(terms)) >= count_min)

    def _phrase_match(self) -> Filter:
        terms = self._draw_terms()
        slop = self._rng.choice((0, 0, 1, 2, 5)) if len(terms) < 3 else 0
        if not slop and self._rng.random() < 0.2:
            terms *= 2

        def matches(row: Row) -> bool:
            tokens = row["text"].split()
            if terms[0] not in tokens:
                return False
            # For each term, the positions at which the phrase would start.
            first, *others = (
                {position - offset for position, token in enumerate(tokens) if token == term}
                for offset, term in enumerate(terms)
            )
            windows = (range(start - slop, start + slop + 1) for start in first)
            return any(all(starts.intersection(window) for starts in others) for window in windows)

        return Filter(f"phrase_match(text, '{' '.join(terms)}', {slop})", matches)

    def _shape(self) -> Filter:
        """Return a test for nulls, for a path's existence, or of an array's length or elements."""
        operand = self._scalar_operand()
        if operand.text != operand.field:
            return Filter(f"exists {operand.text}", lambda row: _has_value(operand.read(row)))
        name, draw = self._rng.choice((("ints", self._values.integer), ("strings", self._values.string)))
        array, constant = Operand(name, name, operator.itemgetter(name), draw), draw()
        nullable = self._rng.choice(("s", "long", "j", "ints", "strings"))
        choices = (
            Filter(f"{nullable} is null", lambda row: row[nullable] is None),
            array.satisfies(f"{name}[1] == {_literal(constant)}", lambda stored: stored[1:2] == [constant]),
            array.satisfies(f"{name} == {_literal([constant])}", lambda stored: stored == [constant]),
            array.satisfies(f"array_length({name}) == 2", lambda stored: len(stored) == 2),
        )
        return self._rng.choice(choices)


def negate(condition: Filter) -> Filter:
    return Filter(f"not ({condition.text})", lambda row: {True: False, False: True, None: None}[condition.matches(row)])


def _join(word: str, parts: Sequence[Filter]) -> Filter:
    decisive = word == "or"

    def matches(row: Row) -> bool | None:
        outcomes = [part.matches(row) for part in parts]
        if decisive in outcomes:
            return decisive
        return None if None in outcomes else not decisive

    return Filter(f" {word} ".join(f"({part.text})" for part in parts), matches)


def _literal(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)


def _follow(value: Any, path: Sequence[str | int]) -> Any:
    for step in path:
        if isinstance(step, str):
            value = value.get(step) if isinstance(value, dict) else None
        else:
            value = value[step] if isinstance(value, list) and len(value) > step else None
    return value


def _compare(stored: Any, symbol: str, constant: Any) -> bool:
    """Two signed integers compare exactly, other numbers as floats, and values of different types as unequal."""
    if symbol == "!=":
        return not _compare(stored, "==", constant)
    compare = OPERATORS[symbol]
    if type(stored) in (int, float) and type(constant) in (int, float):
        is_exact = type(stored) is type(constant) is int and stored < 2**63
        return compare(stored, constant) if is_exact else compare(float(stored), float(constant))
    return type(stored) is type(constant) and compare(stored, constant)


def _has_value(value: Any) -> bool:
    if isinstance(value, dict):
        value = list(value.values())
    return any(map(_has_value, value)) if isinstance(value, list) else value is not None
