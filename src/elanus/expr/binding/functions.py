"""The functions of the filter language: their signatures, checks and binding.

A function name is all lower case or all upper case. A wrong argument count is a bind error. An unknown function gets
the error that Milvus reports when the filter runs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from typing import Final, NamedTuple, Protocol

from elanus.expr.binding import type_rules
from elanus.expr.binding.bound_tree import (
    Compare,
    Like,
    MatchElements,
    MatchText,
    Member,
    Operand,
    OperandKind,
    Quantity,
    Spatial,
)
from elanus.expr.binding.operands import Constant, LengthTerm, NameResolver, Predicate, Term, label
from elanus.expr.errors import FilterError, UnknownFunctionError
from elanus.expr.operators.bloom_roaring import BloomFilter, RoaringBitmap
from elanus.expr.operators.geometry import SPATIAL, SpatialRelation, Validity, nearness, shape_of
from elanus.expr.operators.like import LikePattern, LikeShape
from elanus.expr.parsing import parse_tree
from elanus.model.types import DataType
from elanus.text.analyzer import Analyzer
from elanus.text.fields import field_analyzer, is_matched
from elanus.text.matching import FuzzyMatch, fuzzy_match, phrase, term_match

SAMPLE_MARGIN: Final = 1e-10
SHOULD_MATCH_MAX: Final = 1000
EDIT_DISTANCE_MAX: Final = 2
FUZZY_CHARACTERS_MAX: Final = 512
"""Of the distinct terms of one fuzzy match. Each term costs a pass over every segment's vocabulary."""
SLOP_MAX: Final = (1 << 32) - 1
PHRASE_REPEATS_MAX: Final = 256
"""Each repeat of a term in a phrase costs another pass over that term's occurrences."""


class Binder(Protocol):
    """The part of the binder that functions use to bind their arguments."""

    @property
    def names(self) -> NameResolver:
        """The name resolver of the schema."""
        ...

    def term(self, node: parse_tree.Node) -> Term:
        """Bind one node."""
        ...

    def bind_text_target(self, node: parse_tree.Node) -> Term:
        """Bind the target of a text match, the only context in which a TEXT field is allowed."""
        ...

    def packed(self, node: parse_tree.Node) -> bytes | None:
        """Return the value of a template that holds bytes, or None for any other node."""
        ...

    def source(self, node: parse_tree.Node) -> str:
        """Return the node's source text."""
        ...

    def elements_of(self, struct: str) -> AbstractContextManager[None]:
        """Allow `$[part]` of this struct array within the block."""
        ...


class _Function(NamedTuple):
    """A function's signature and binder.

    `option` names the `name=value` argument that must follow the positional ones, unless `is_optional`. `further_count`
    is the number of optional positional arguments.
    """

    argument_count: int
    bind: Callable[[Binder, parse_tree.Call], Term]
    option: str = ""
    is_optional: bool = False
    further_count: int = 0

    def takes(self, node: parse_tree.Call) -> bool:
        """Return whether the call matches the signature."""
        option = node.option_name.lower()
        counts = range(self.argument_count, self.argument_count + self.further_count + 1)
        return len(node.arguments) in counts and (option == self.option or (self.is_optional and not option))


def call(binder: Binder, node: parse_tree.Call) -> Term:
    """Bind a function call. Raises FilterError if it is invalid."""
    name = fold_keyword_case(node.name)
    function = _FUNCTIONS.get(name)
    count = len(node.arguments)
    if function is None:
        raise UnknownFunctionError(f"function {node.name} with {count} arguments is not supported")
    if not function.takes(node):
        value = "bloom|roaring" if function.option == "type" else "<integer>"
        option = f" and {function.option}={value}" if function.option else ""
        raise FilterError(
            f"function {node.name} with {count} arguments is not supported, "
            f"it takes {function.argument_count}{option}: {binder.source(node)}"
        )
    return function.bind(binder, node)


def fold_keyword_case(word: str) -> str:
    """Convert an upper-case keyword to lower case. Mixed case is left unchanged."""
    return word.lower() if word.isupper() else word


def _contains(mode: str) -> Callable[[Binder, parse_tree.Call], Term]:
    def bind(binder: Binder, node: parse_tree.Call) -> Term:
        target, values = binder.term(node.arguments[0]), binder.term(node.arguments[1])
        if not isinstance(values, Constant):
            source = binder.source(node.arguments[1])
            raise FilterError(f"contains operation element must be a constant, got: {source}")
        return Predicate(type_rules.contains(target, values.value, mode, binder.source(node.arguments[0])))

    return bind


def _length(binder: Binder, node: parse_tree.Call) -> Term:
    argument = node.arguments[0]
    if isinstance(argument, parse_tree.Name) and not argument.path and binder.names.is_struct(argument.name):
        return LengthTerm(*binder.names.counted(argument.name))
    operand = binder.term(argument)
    if isinstance(operand, Operand) and (operand.kind is OperandKind.JSON or operand.is_array):
        return LengthTerm(operand)
    raise FilterError(f"array_length operation are only supported on json or array fields now, got: {label(operand)}")


def _sample(binder: Binder, node: parse_tree.Call) -> Term:
    argument = node.arguments[0]
    factor = argument.value if isinstance(argument, parse_tree.Literal) else None
    if not isinstance(factor, float) or not SAMPLE_MARGIN < factor < 1 - SAMPLE_MARGIN:
        raise FilterError(
            "the sample factor should be between 0 and 1 and not too close to 0 or 1"
            f"(the difference should be larger than 1e-10), but got {binder.source(argument)}"
        )
    return Predicate(None, factor)


def _empty(binder: Binder, node: parse_tree.Call) -> Term:
    return Predicate(Compare(_string_argument(binder, node), "==", ""))


def _starts_with(binder: Binder, node: parse_tree.Call) -> Term:
    operand = _string_argument(binder, node)
    prefix = binder.term(node.arguments[1])
    if not isinstance(prefix, Constant) or not isinstance(prefix.value, str):
        raise FilterError(f"function {node.name} needs a constant prefix: {binder.source(node)}")
    return Predicate(Like(operand, LikePattern(LikeShape.PREFIX, prefix.value)))


def _string_argument(binder: Binder, node: parse_tree.Call) -> Operand:
    operand = binder.term(node.arguments[0])
    if not isinstance(operand, Operand) or not operand.value_type.is_string:
        raise FilterError(f"function {node.name} needs a VarChar field, got: {binder.source(node.arguments[0])}")
    return operand


# --- membership_match -----------------------------------------------------------------------------------------------
def _membership(binder: Binder, node: parse_tree.Call) -> Term:
    operand, data = binder.term(node.arguments[0]), binder.packed(node.arguments[1])
    kind = node.option.name if isinstance(node.option, parse_tree.Name) else ""
    if kind not in ("bloom", "roaring"):
        raise FilterError(f"membership_match needs type=bloom or type=roaring: {binder.source(node)}")
    if data is None:
        raise FilterError(f"membership_match needs a template of bytes, got: {binder.source(node.arguments[1])}")
    if not isinstance(operand, Operand) or operand.kind is not OperandKind.FIELD:
        raise FilterError(f"membership_match needs a field, got: {binder.source(node.arguments[0])}")
    if kind == "roaring" and operand.data_type.is_integer:
        return Predicate(Member(operand, RoaringBitmap.of(data)))
    holds_texts = operand.data_type is DataType.VARCHAR
    if kind == "bloom" and (holds_texts or operand.data_type.is_integer):
        return Predicate(Member(operand, BloomFilter.of(data, holds_texts=holds_texts)))
    raise FilterError(f"membership_match with type={kind} is not supported on {operand.data_type.label}")


# --- text match -----------------------------------------------------------------------------------------------------
def _text_match(binder: Binder, node: parse_tree.Call) -> Term:
    operand, analyzer, text = _text_arguments(binder, node)
    count_min = 1 if node.option is None else _integer(binder, node.option)
    if count_min is None:
        raise FilterError(f"minimum_should_match should be a const integer expression: {binder.source(node)}")
    if count_min < 1:
        raise FilterError(f"minimum_should_match should be >= 1, got {count_min}")
    if count_min > SHOULD_MATCH_MAX:
        raise FilterError(f"minimum_should_match should be <= {SHOULD_MATCH_MAX}, got {count_min}")
    return Predicate(MatchText(operand, analyzer, term_match(analyzer, text, count_min)))


def _text_match_fuzzy(binder: Binder, node: parse_tree.Call) -> Term:
    operand, analyzer, text = _text_arguments(binder, node)
    edits_max = None if node.option is None else _integer(binder, node.option)
    if edits_max is None:
        raise FilterError(f"max_edit_distance should be a const integer expression: {binder.source(node)}")
    if not 0 <= edits_max <= EDIT_DISTANCE_MAX:
        raise FilterError(f"max_edit_distance should be in [0, {EDIT_DISTANCE_MAX}], got {edits_max}")
    test = fuzzy_match(analyzer, text, edits_max)
    if isinstance(test, FuzzyMatch) and sum(map(len, test.words)) > FUZZY_CHARACTERS_MAX:
        raise FilterError(f"text_match_fuzzy: the terms have more than {FUZZY_CHARACTERS_MAX} characters; use fewer")
    return Predicate(MatchText(operand, analyzer, test))


def _phrase_match(binder: Binder, node: parse_tree.Call) -> Term:
    operand, analyzer, text = _text_arguments(binder, node)
    slop = 0
    if len(node.arguments) > 2:
        provided, source = _integer(binder, node.arguments[2]), binder.source(node.arguments[2])
        if provided is None:
            raise FilterError(
                f'"slop" should be a const integer expression with "uint32" value. "slop" expression passed: {source}'
            )
        if provided < 0:
            raise FilterError(f'"slop" should not be a negative interger. "slop" passed: {source}')
        if provided > SLOP_MAX:
            raise FilterError(f'"slop" exceeds the range of "uint32". "slop" expression passed: {source}')
        slop = provided
    test = phrase(analyzer, text, slop)
    if max(Counter(test.terms).values(), default=0) > PHRASE_REPEATS_MAX:
        raise FilterError(f"phrase_match: the phrase has a term more than {PHRASE_REPEATS_MAX} times; shorten it")
    return Predicate(MatchText(operand, analyzer, test))


def _text_arguments(binder: Binder, node: parse_tree.Call) -> tuple[Operand, Analyzer, str]:
    """Return a text match's field, its analyzer and the query text."""
    name = node.arguments[0]
    field = binder.names.field(name.name) if isinstance(name, parse_tree.Name) and not name.path else None
    operand = binder.bind_text_target(name)
    if field is None or not field.data_type.is_string or not isinstance(operand, Operand):
        raise FilterError(f"{fold_keyword_case(node.name).replace('_', ' ')} operation on non-string is unsupported")
    if not is_matched(field):
        raise FilterError(f'field "{field.name}" does not enable match')
    query = binder.term(node.arguments[1])
    if not isinstance(query, Constant) or not isinstance(query.value, str):
        raise FilterError(
            f"{fold_keyword_case(node.name)} needs a constant text, got: {binder.source(node.arguments[1])}"
        )
    return operand, field_analyzer(field), query.value


def _integer(binder: Binder, node: parse_tree.Node) -> int | None:
    """Return the value of an integer constant written in the filter, or None for anything else."""
    try:
        term = binder.term(node)
    except FilterError:
        return None
    value = term.value if isinstance(term, Constant) and not term.is_template else None
    return value if isinstance(value, int) and not isinstance(value, bool) else None


# --- elements of struct arrays --------------------------------------------------------------------------------------
def _elements(quantity: Quantity, least: int, *, is_limiter: bool = False) -> Callable[[Binder, parse_tree.Call], Term]:
    """Return a binder for a struct array quantifier. `least` is the smallest valid threshold."""

    def bind(binder: Binder, node: parse_tree.Call) -> Term:
        struct, threshold = node.arguments[0], least
        if not isinstance(struct, parse_tree.Name) or struct.path or not binder.names.is_struct(struct.name):
            raise FilterError(f"{node.name} needs a struct array field, got: {binder.source(struct)}")
        if node.option is not None:
            threshold = _threshold(binder, node, least)
        with binder.elements_of(struct.name):
            found = binder.term(node.arguments[1])
        if not isinstance(found, Predicate) or found.tree is None or found.sample is not None:
            source = binder.source(node.arguments[1])
            raise FilterError(f"{node.name} needs a boolean expression over $[...], got: {source}")
        operand, _ = binder.names.counted(struct.name)
        leaf = MatchElements(operand, found.tree, quantity, threshold)
        return Predicate(leaf, elements=leaf if is_limiter else None)

    return bind


def _threshold(binder: Binder, node: parse_tree.Call, least: int) -> int:
    value = None if node.option is None else _integer(binder, node.option)
    if value is None:
        raise FilterError(f"threshold in {node.name.upper()} must be an integer: {binder.source(node)}")
    if value < least:
        kind = "positive" if least else "non-negative"
        raise FilterError(f"count in {node.name.upper()} must be {kind}, got: {value}")
    return value


# --- geometry -------------------------------------------------------------------------------------------------------
def _bind_spatial_relation(binder: Binder, node: parse_tree.Call) -> Term:
    relation = fold_keyword_case(node.name)
    operand = _geometry(binder, node.arguments[0], SPATIAL[relation])
    return Predicate(Spatial(operand, SpatialRelation(relation, shape_of(_text_argument(binder, node.arguments[1])))))


def _near(binder: Binder, node: parse_tree.Call) -> Term:
    operand = _geometry(binder, node.arguments[0], "STDWithin")
    point, metres = _text_argument(binder, node.arguments[1]), binder.term(node.arguments[2])
    if not isinstance(metres, Constant):
        source = binder.source(node.arguments[2])
        raise FilterError(f"distance parameter must be a numeric value (int or float), got: {source}")
    return Predicate(Spatial(operand, nearness(point, metres.value)))


def _valid(binder: Binder, node: parse_tree.Call) -> Term:
    return Predicate(Spatial(_geometry(binder, node.arguments[0], "STIsValid"), Validity()))


def _geometry(binder: Binder, argument: parse_tree.Node, operation: str) -> Operand:
    operand = binder.term(argument)
    if not isinstance(operand, Operand) or operand.data_type is not DataType.GEOMETRY:
        raise FilterError(
            f"{operation} operation are only supported on geometry fields now, got: {binder.source(argument)}"
        )
    return operand


def _text_argument(binder: Binder, argument: parse_tree.Node) -> str:
    term = binder.term(argument)
    if not isinstance(term, Constant) or not isinstance(term.value, str):
        raise FilterError(f"a geometry must be given as WKT text, got: {binder.source(argument)}")
    return term.value


_FUNCTIONS: Final[Mapping[str, _Function]] = {
    **{
        f"{prefix}_contains{suffix}": _Function(2, _contains(suffix.removeprefix("_")))
        for prefix in ("json", "array")
        for suffix in ("", "_all", "_any")
    },
    **dict.fromkeys(SPATIAL, _Function(2, _bind_spatial_relation)),
    "st_dwithin": _Function(3, _near),
    "st_isvalid": _Function(1, _valid),
    "text_match": _Function(2, _text_match, "minimum_should_match", is_optional=True),
    "text_match_fuzzy": _Function(2, _text_match_fuzzy, "max_edit_distance"),
    "phrase_match": _Function(2, _phrase_match, further_count=1),
    "array_length": _Function(1, _length),
    "random_sample": _Function(1, _sample),
    "empty": _Function(1, _empty),
    "starts_with": _Function(2, _starts_with),
    "membership_match": _Function(2, _membership, "type"),
    "element_filter": _Function(2, _elements(Quantity.AT_LEAST, 1, is_limiter=True)),
    "match_any": _Function(2, _elements(Quantity.AT_LEAST, 1)),
    "match_all": _Function(2, _elements(Quantity.ALL, 0)),
    "match_least": _Function(2, _elements(Quantity.AT_LEAST, 1), "threshold"),
    "match_most": _Function(2, _elements(Quantity.AT_MOST, 0), "threshold"),
    "match_exact": _Function(2, _elements(Quantity.EXACTLY, 0), "threshold"),
}
