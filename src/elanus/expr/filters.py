"""The entry point: cached parsing of filter text into a `Filter`, and static analysis of filters."""

from __future__ import annotations

import hashlib
import pickle
import re
import sys
from collections.abc import Collection, Mapping, Sequence, Sized
from contextlib import suppress
from datetime import tzinfo
from functools import lru_cache
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.base.chunked_numpy import weigh_marks
from elanus.base.errors import abbreviate
from elanus.base.limits import MIB
from elanus.base.lru import LruCache
from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import INLINE_US_MAX
from elanus.expr.binding.binder import Context, bind
from elanus.expr.binding.bound_tree import (
    MATCH_ALL,
    Always,
    And,
    Between,
    Compare,
    Filter,
    InSet,
    Operand,
    OperandKind,
    Tree,
    count_predicates,
    operands,
)
from elanus.expr.binding.operands import Constant, Predicate, Term, label, require_unicode
from elanus.expr.errors import FilterError, UnknownFunctionError
from elanus.expr.key_lists import parse_key_list
from elanus.expr.operators.sets import NumberSet, StringSet
from elanus.expr.operators.timestamps import zone_of
from elanus.expr.parsing.error_hints import hint
from elanus.expr.parsing.lexer import Token, tokenize
from elanus.expr.parsing.literals import split_literals
from elanus.expr.parsing.parse_tree import Node
from elanus.expr.parsing.parser import parse
from elanus.model.columns import Values
from elanus.model.index import CastPath
from elanus.model.schema import CollectionSchema

MEMO_ENTRIES_MAX: Final = 1024
"""The number of entries in each of the bound filter and parse tree caches."""
MEMO_TEXT_CHARACTERS_MAX: Final = 8192
"""The longest text, or text plus templates, that those caches hold."""
LONG_CHARACTERS_MAX: Final = 32 * MIB
"""The total characters, including templates, in the cache of longer filters.

A read binds its filter at the proxy, the delegator and the query nodes, which may all be in one process. Its
predicates and listed values count as the characters that would take as much memory.
"""
LONG_ENTRIES_MAX: Final = 256
MEASUREMENTS_BYTES_MAX: Final = 4 * MIB
"""The names of templates in the cache of filters' sizes."""
_CHARACTER_US: Final = 2.0
_LISTED_CHARACTER_US: Final = 0.04
"""The cost of a character in a list of strings that the lexer decodes as JSON."""
_STRING_LISTS: Final = re.compile(r""""[^"]*"|'[^']*'|(\[(?:"[^"]*", ?)*"[^"]*"\])""")
"""A string, which is skipped, or such a list."""
_TEMPLATE_VALUE_US: Final = 0.2
_TOKEN_BYTES: Final = 400
"""What a token takes with its share of the parse tree and of the bound tree."""
_MARK_BYTES: Final = {",": 32, '"': 32, "'": 32, ".": 32, "\\": 128}
"""The parts of one token: a comma for each item of a list, the marks of items that are Python objects, and escapes."""
_TEXT_COPIES: Final = 4
_ANALYZED_CHARACTER_BYTES: Final = 128
"""What a character of a text match's query takes, if it is a term of its own."""
_TEXT_MATCH: Final = re.compile("(?:text|phrase)_match", re.IGNORECASE)
_FIELD_ID: Final = attrgetter("field_id")
_IS_PRIMARY: Final = attrgetter("is_primary")


class _Request(tuple[str, bytes, str, tuple[CastPath, ...], bytes]):
    """The cache key of a filter: its text, schema digest, time zone, casts and template key.

    Equal keys bind to equal filters.
    """

    schema: CollectionSchema
    templates: Mapping[str, object]

    @property
    def size(self) -> int:
        """The length of the text plus its templates."""
        return len(self[0]) + len(self[4])


_DIGESTS: Final = LruCache[int, tuple[CollectionSchema, bytes]](MEMO_ENTRIES_MAX)
"""By a schema's id. An entry holds its schema, so the id cannot be reused."""
_LAST_BOUND: Final[list[tuple[object, object, Filter]]] = [(None, None, MATCH_ALL)]
"""A text, its context and its filter. Each role of the process binds a read's filter in turn."""


def schema_digest(schema: CollectionSchema) -> bytes:
    """Return a cache key that is equal for the copies of a schema that the roles of one process hold."""
    known = _DIGESTS.peek(id(schema))
    if known is None:
        digest = hashlib.blake2b(msgspec.msgpack.encode(schema), digest_size=16).digest()
        known = _DIGESTS.put(id(schema), (schema, digest))
    return known[1]


def parse_filter(
    text: str,
    schema: CollectionSchema,
    templates: Mapping[str, object] | None = None,
    timezone: str = "UTC",
    casts: tuple[CastPath, ...] = (),
) -> Filter:
    """Parse, bind and type-check a filter. Blank text matches every row. Raises FilterError if it is invalid.

    `templates` maps names to bool, int, float, str, or lists or NumPy arrays of those. `timezone` is the IANA zone of
    ISO literals without an offset. At the paths in `casts`, numeric strings are compared as numbers. Bound filters are
    cached, and so are parse trees, for reuse with other literals and template values.
    """
    if timezone != "UTC":
        zone_of(timezone)
    if not text:
        return MATCH_ALL
    digest = schema_digest(schema)
    last_text, context, bound = _LAST_BOUND[0]
    if text is last_text and not templates and context == (digest, timezone, casts):
        return bound
    is_short = len(text) <= MEMO_TEXT_CHARACTERS_MAX
    listed = _KEY_LISTS.bind(text, schema, templates) if is_short else None
    bound = listed or _parse_cached(text, schema, digest, templates, timezone, casts)
    if is_short and not templates:
        _LAST_BOUND[0] = text, (digest, timezone, casts), bound
    return bound


def _parse_cached(
    text: str,
    schema: CollectionSchema,
    digest: bytes,
    templates: Mapping[str, object] | None,
    timezone: str,
    casts: tuple[CastPath, ...],
) -> Filter:
    template_values = template_key(templates) if templates else b""
    request = _Request((text, digest, timezone, casts, template_values))
    request.schema, request.templates = schema, templates or {}
    if len(text) + len(template_values) <= MEMO_TEXT_CHARACTERS_MAX:
        return cached_filter(request)
    bound = _LONG_FILTERS.get(request)
    if bound is None:
        bound = _bound(request)
        size_bytes = weigh_marks(text, _MARK_BYTES) + _TOKEN_BYTES * bound.predicate_count
        _LONG_FILTERS.put(request, bound, request.size + size_bytes // _TEXT_COPIES)
    return bound


async def parse_filter_offloaded(
    compute: Compute,
    text: str,
    schema: CollectionSchema,
    templates: Mapping[str, object] | None,
    timezone: str,
    casts: tuple[CastPath, ...],
) -> Filter:
    """Run `parse_filter`, on a thread if the text or its templates are long."""
    if parsing_us(text, templates) <= INLINE_US_MAX:
        return parse_filter(text, schema, templates, timezone, casts)
    return await compute.run(parse_filter, text, schema, templates, timezone, casts)


def parsing_us(text: str, templates: Mapping[str, object] | None) -> float:
    """Estimate the cost of `parse_filter` for a filter that is not cached."""
    cost_us = _CHARACTER_US * len(text)
    if _LISTED_CHARACTER_US * len(text) < INLINE_US_MAX < cost_us and "\\" not in text:
        cost_us -= (_CHARACTER_US - _LISTED_CHARACTER_US) * _count_listed_characters(text)
    if templates:
        cost_us += _TEMPLATE_VALUE_US * _count_values(templates.values())
    return cost_us


def _count_values(values: Collection[object]) -> int:
    """Count these template values and their elements, at least until they are too many for the event loop."""
    count = len(values)
    for value in values:
        if _TEMPLATE_VALUE_US * count > INLINE_US_MAX:
            break
        if isinstance(value, list) and value and isinstance(value[0], list):
            count += _count_values(value)
        elif isinstance(value, Sized):
            count += len(value)
    return count


def bound_parsed_bytes(text: str, templates: Mapping[str, object]) -> int:
    """Return a quick upper bound on `estimate_parsed_bytes`."""
    size_bytes = (_TOKEN_BYTES + _TEXT_COPIES) * len(text)
    if templates and "_match" in text.lower():
        longest = max((len(value) for value in templates.values() if isinstance(value, str)), default=0)
        size_bytes += _ANALYZED_CHARACTER_BYTES * text.count("{") * longest
    return size_bytes


class _Measurement(NamedTuple):
    """The memory of a parsed filter without its template values, and the templates that are text matches' queries."""

    size_bytes: int
    analyzed_templates: tuple[str, ...] = ()


_MEASUREMENTS: Final = LruCache[tuple[int, int], _Measurement](MEMO_ENTRIES_MAX, bytes_max=MEASUREMENTS_BYTES_MAX)
"""By a text's length and hash, so that it holds no text. A collision would only misjudge a filter's memory."""


def estimating_us(text: str) -> float:
    """Estimate the cost of `estimate_parsed_bytes`."""
    return 0.0 if (len(text), hash(text)) in _MEASUREMENTS else _CHARACTER_US * len(text)


def estimate_parsed_bytes(text: str, templates: Mapping[str, object], bytes_max: int) -> int:
    """Estimate the memory of a filter while it is parsed and bound, but stop counting above `bytes_max`."""
    key = len(text), hash(text)
    measured = _MEASUREMENTS.get(key)
    if measured is None:
        measured = _measure(text, bytes_max)
        if measured.size_bytes + _TOKEN_BYTES <= bytes_max:  # Otherwise the count may be incomplete.
            _MEASUREMENTS.put(key, measured, sum(map(sys.getsizeof, measured.analyzed_templates)))
    queries = map(templates.get, measured.analyzed_templates)
    character_count = sum(len(query) for query in queries if isinstance(query, str))
    return measured.size_bytes + _ANALYZED_CHARACTER_BYTES * character_count


def _measure(text: str, bytes_max: int) -> _Measurement:
    size_bytes = _TEXT_COPIES * len(text) + weigh_marks(text, _MARK_BYTES)
    if size_bytes > bytes_max:
        return _Measurement(size_bytes)
    try:
        tokens = tokenize(text, (bytes_max - size_bytes) // _TOKEN_BYTES)
    except FilterError:  # The parser ends at the same place, with no more than the tokens before it.
        return _Measurement(size_bytes)
    queries = _list_analyzed(tokens)
    size_bytes += _TOKEN_BYTES * len(tokens)
    size_bytes += _ANALYZED_CHARACTER_BYTES * sum(len(query.value) for query in queries if query.kind == "string")
    return _Measurement(size_bytes, tuple(query.value for query in queries if query.kind == "template"))


def _list_analyzed(tokens: Sequence[Token]) -> list[Token]:
    """Return the text matches' queries. Each is the first string or template after its function."""
    queries, is_query = [], False
    for token in tokens:
        if token.kind == "name" and _TEXT_MATCH.match(token.value[0]):
            is_query = True
        elif is_query and token.kind in ("string", "template"):
            queries.append(token)
            is_query = False
    return queries


@lru_cache(maxsize=1)  # Each role of the process asks in turn.
def _count_listed_characters(text: str) -> int:
    return sum(map(len, _STRING_LISTS.findall(text)))


@lru_cache(maxsize=MEMO_ENTRIES_MAX)
def cached_filter(request: _Request) -> Filter:
    """Bind a filter, caching the result."""
    return _bound(request)


_LONG_FILTERS: Final = LruCache[_Request, Filter](LONG_ENTRIES_MAX, bytes_max=LONG_CHARACTERS_MAX)


@lru_cache(maxsize=MEMO_ENTRIES_MAX)
def parsed_tree(text: str) -> Node | None:
    """Parse a filter, caching the result."""
    return parse(text)


def _bound(request: _Request) -> Filter:
    (text, _, timezone, casts, template_values), schema = request, request.schema
    templates, request.templates = request.templates, {}  # The request stays in a cache, as the key.
    zone = zone_of(timezone)
    identity = f"{schema.name}\0{schema.version}\0{timezone}\0{casts}\0"
    if len(text) + len(template_values) > MEMO_TEXT_CHARACTERS_MAX:
        identity += hashlib.blake2b(
            text.encode("utf-8", "replace") + b"\0" + template_values, digest_size=32
        ).hexdigest()
    else:
        identity += f"{text}\0{template_values.decode('latin-1')}"
    try:
        if not text.isascii():
            require_unicode(text)
        if (term := _bind_text(text, schema, templates, zone, casts)) is None:
            return Filter(text, None, frozenset(), identity)
    except UnknownFunctionError as error:
        raise UnknownFunctionError(error.message, hint(text, error.message)) from error
    except FilterError as error:
        cause = abbreviate(error.reason)
        reason = f"cannot parse expression: {_printable(abbreviate(text))}, error: {cause}"
        raise FilterError(reason, error.advice or hint(text, cause)) from error
    predicate = _predicate(term, text)
    read = () if predicate.tree is None else operands(predicate.tree)
    key = identity if predicate.sample is None else None
    bound = Filter(
        text,
        predicate.tree,
        frozenset(map(_FIELD_ID, read)),
        key,
        predicate.sample,
        predicate.elements,
        None,
        0 if predicate.tree is None else count_predicates(predicate.tree),
    )
    primary = next(filter(_IS_PRIMARY, read), None)
    return bound if primary is None else msgspec.structs.replace(bound, keys=named_values(bound, primary.field_id))


def _bind_text(
    text: str, schema: CollectionSchema, templates: Mapping[str, object], zone: tzinfo, casts: tuple[CastPath, ...] = ()
) -> Term | None:
    """Parse and bind a filter, or return None if it is blank. The parse tree is cached without the literals."""
    shape, literals = split_literals(text)
    if literals:
        try:
            node = parsed_tree(shape)
            assert node is not None
            return bind(node, shape, Context(schema, {**templates, **literals}, zone, casts))
        except FilterError:
            pass
    node = parsed_tree(text) if len(text) <= MEMO_TEXT_CHARACTERS_MAX else parse(text)
    return None if node is None else bind(node, text, Context(schema, templates, zone, casts))


class _KeyLists:
    """Binds plain lists of primary keys without the parser. They are new on almost every call, and so bypass its cache.

    Threads may share it: at worst, a list is bound twice.
    """

    def __init__(self) -> None:
        self._schemas: LruCache[int, tuple[CollectionSchema, Any, Any]] = LruCache(MEMO_ENTRIES_MAX)
        """By a schema's id: the schema, its primary key, and `key in []` bound against it (None: no such filter)."""

    def bind(self, text: str, schema: CollectionSchema, templates: Mapping[str, object] | None) -> Filter | None:
        """Return the filter if the text is such a list, and otherwise None."""
        _, primary, empty = self._schemas.peek(id(schema)) or self._learn(schema)
        keys = None if empty is None else parse_key_list(text, primary, templates)
        if keys is None:
            return None
        members = NumberSet.of_sorted(keys) if isinstance(keys, np.ndarray) else StringSet(keys)
        cache_key = f"{text}\0{template_key(templates)!r}" if templates else text
        return Filter(text, InSet(empty.root.operand, members), empty.field_ids, cache_key, keys=keys)

    def _learn(self, schema: CollectionSchema) -> tuple[CollectionSchema, Any, Any]:
        primary = next((field for field in schema.fields if field.is_primary), None)
        empty = None
        with suppress(FilterError):  # The name may be a keyword.
            empty = (
                None
                if primary is None
                else _parse_cached(f"{primary.name} in []", schema, schema_digest(schema), None, "UTC", ())
            )
        return self._schemas.put(
            id(schema), (schema, primary, empty if empty and isinstance(empty.root, InSet) else None)
        )


_KEY_LISTS: Final = _KeyLists()


def _printable(text: str) -> str:
    return text.encode("utf-8", "replace").decode()


def _predicate(term: Term, text: str) -> Predicate:
    match term:
        case Predicate(Always(True), sample, elements):
            return Predicate(None, sample, elements)
        case Predicate():
            return term
        case Constant(bool() as value):
            return Predicate(None if value else Always(False))
    reason = f"predicate is not a boolean expression: {abbreviate(text)}, data type: {label(term)}"
    raise FilterError(reason, hint(text, reason))


def template_key(templates: Mapping[str, object]) -> bytes:
    """Return a cache key for the template values and their types.

    Binding rejects the values that MessagePack cannot encode, but only those that the filter uses.
    """
    if not templates:
        return b""
    # msgspec's own sorting is quadratic for some orders, and sorting pairs holds the GIL many times as long as names.
    ordered = {name: templates[name] for name in sorted(templates)}
    try:
        return msgspec.msgpack.encode(ordered, enc_hook=_plain)
    except OverflowError, UnicodeEncodeError, FilterError:
        return pickle.dumps(dict(templates))


def _plain(value: object) -> Any:
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    raise FilterError("expression elements can only be scalars")


KeyValues = npt.NDArray[np.int64] | list[str]


def primary_key_values(filter: Filter, schema: CollectionSchema, *, exact: bool = False) -> KeyValues | None:
    """Return `field_values` for the primary key."""
    return field_values(filter, schema.primary.field_id, exact=exact)


def field_values(filter: Filter, field_id: int, *, exact: bool = False) -> KeyValues | None:
    """Return `named_values`, with strings as a list."""
    values = named_values(filter, field_id, exact=exact)
    return values if values is None or isinstance(values, np.ndarray) else list(values.to_pylist())


def named_values(filter: Filter, field_id: int, *, exact: bool = False) -> Values | None:
    """Return the sorted distinct values that `filter` restricts an integer or VARCHAR field to, or None.

    With `exact`, the whole filter must be `field == v` or `field in [...]`. Otherwise the filter still has to be
    evaluated on the rows with these values.
    """
    root = filter.root
    if exact and filter.sample is not None:
        return None
    children = root.children if isinstance(root, And) and not exact else (root,)
    found = [values for child in children if (values := _values_of(child, field_id)) is not None]
    return min(found, key=len) if found else None


def _values_of(tree: Tree | None, field_id: int) -> Values | None:
    match tree:
        case Compare(Operand() as operand, "==", str() as text) if _is_field(operand, field_id):
            return pa.array([text], pa.large_string())
        case Compare(Operand() as operand, "==", int() as value) if _is_field(operand, field_id):
            return np.array([value], np.int64)
        case InSet(operand, NumberSet() as numbers) if _is_field(operand, field_id):
            return numbers.values if numbers.values.dtype.kind == "i" else None
        case InSet(operand, StringSet() as texts) if _is_field(operand, field_id):
            return texts.values
    return None


def lowest_key(filter: Filter) -> tuple[int | str, bool] | None:
    """Return the primary key below which `filter` is never TRUE, and whether it is inclusive; None if there is none."""
    children = filter.root.children if isinstance(filter.root, And) else (filter.root,)
    bounds = [bound for child in children if (bound := _lowest_key_of(child)) is not None]
    return max(bounds, key=lambda bound: bound[0], default=None)


def _lowest_key_of(tree: Tree | None) -> tuple[int | str, bool] | None:
    match tree:
        case Compare(operand, ">" | ">=" as operator, int() | str() as value) if operand.is_primary:
            return value, operator == ">="
        case Between(operand, int() | str() as value, is_inclusive) if operand.is_primary:
            return value, is_inclusive
    return None


def _is_field(operand: Operand, field_id: int) -> bool:
    return operand.kind is OperandKind.FIELD and operand.field_id == field_id
