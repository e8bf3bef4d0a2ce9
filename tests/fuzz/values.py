"""Seeded generators of schemas, rows and filters: mostly ordinary, sometimes at or beyond a limit.

No generated value names a host or a URL, so the server under test never connects anywhere.
"""

from __future__ import annotations

import json
import random
from collections.abc import Sequence
from typing import Any

Field = dict[str, Any]
"""A field as REST describes it in `collections/create`."""

INTEGERS = (0, 1, -1, 2, 127, 128, 1023, 16_384, 16_385, 32_768, 65_535, 65_536, 2**31 - 1, 2**31, 2**32, 2**53 + 1)
INTEGERS += (2**63 - 1, -(2**63), 2**63, 2**64, 10**30)
FLOATS = (0.0, -0.0, 1e-45, 5e-324, 0.5, -1.0, 1e19, 3e38, -3e38, 1e39, 1e308, -1e308)
TEXTS = (
    "",
    " ",
    "\0",
    "a" * 256,
    "b" * 65_535,
    "é" * 300,
    "😀",
    "\u202e",
    "%",
    "\\",
    '"',
    "'",
    "*",
    "$meta",
    "a\nb",
    "İß",
)
TEXTS += ("null", "true", "NaN", "inf", "-1", "1e999", "9" * 5000, "٣", "[]", "{}", "[" * 2000, "w1 " * 3000, "../x")
WORDS = ("red", "green", "blue", "w1", "w2", "running", "the")
GEOMETRIES = (
    "POINT EMPTY",
    "POINT(1e308 -1e308)",
    "POINT Z(1 2 3)",
    "POINT(nan nan)",
    "LINESTRING(0 0,0 0)",
    "LINESTRING(-1e308 1e308,1e308 -1e308)",
    "POLYGON((0 0,2 2,2 0,0 2,0 0))",
    "POLYGON((0 0,1e300 0,1e300 1e300,0 0))",
    "MULTIPOLYGON(((0 0,3 0,3 3,0 0)),((0 0,3 0,3 3,0 0)))",
    "GEOMETRYCOLLECTION(POINT EMPTY,LINESTRING(0 0,1 1),POLYGON((0 0,1 0,1 1,0 0)))",
    "GEOMETRYCOLLECTION EMPTY",
    "CIRCULARSTRING(0 0,1 1,2 0)",
    *("GEOMETRYCOLLECTION(" * depth + "POINT(1 1)" + ")" * depth for depth in (60, 20_000)),
)
TIMES = ("0001-01-01T00:00:00Z", "9999-12-31T23:59:59.999999Z", "0000-01-01", "2024-02-30", "2024-03-31T02:30:00+14:00")
ANALYZERS = (
    {"type": "english"},
    {"tokenizer": "whitespace", "filter": ["lowercase", "asciifolding", {"type": "length", "max": 5}]},
    {"tokenizer": "standard", "filter": [{"type": "synonym", "synonyms": ["w1, w2, red"], "expand": True}] * 3},
    {"tokenizer": "standard", "filter": [{"type": "regex", "expr": "^(a+)+$|(?<!x)[a-z]{2,}"}]},
    {"tokenizer": "standard", "filter": [{"type": "decompounder", "word_list": ["a", "b"]}]},
    {"tokenizer": {"type": "char_group", "delimiters": ["e", "whitespace"], "max_token_length": 3}},
)
DENSE = ("FloatVector", "Float16Vector", "BFloat16Vector", "Int8Vector")
SCALARS = ("Bool", "Int8", "Int32", "Int64", "Float", "Double", "VarChar", "JSON", "Array", "Geometry", "Timestamptz")
_DENSE_INDEXES = ("AUTOINDEX", "FLAT", "HNSW", "HNSW_SQ", "IVF_FLAT", "IVF_SQ8", "IVF_PQ", "IVF_RABITQ", "SCANN")
_SCALAR_INDEXES = {"Geometry": ("RTREE",), "VarChar": ("INVERTED", "NGRAM", "TRIE", "BITMAP"), "JSON": ("INVERTED",)}


def is_vector(field: Field) -> bool:
    return field["dataType"].endswith("Vector")


def nested(depth: int) -> Any:
    return json.loads("[" * depth + "]" * depth)


class Values:
    """All random choices of a run, from one seed."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)

    def one[T](self, choices: Sequence[T]) -> T:
        return self.random.choice(choices)

    def rng(self, share: float) -> bool:
        return self.random.random() < share

    def some[T](self, choices: Sequence[T], most: int = 3) -> list[T]:
        return self.random.sample(choices, self.random.randint(0, min(most, len(choices))))

    def extreme(self, like: Any) -> Any:
        """Return an extreme value of the same JSON type."""
        match like:
            case bool():
                return not like
            case int():
                return self.one(INTEGERS)
            case float():
                return self.one(FLOATS)
            case str():
                return self.one(TEXTS) if self.rng(0.6) else str(self.one(INTEGERS + FLOATS))
            case list():
                return like[:1] * self.one((0, 2, 2, 70)) if len(str(like[:1])) < 2000 else []
        return self.one(({}, None, nested(300)))

    def mutated(self, value: Any) -> Any:
        """Return a copy in which one value, at any depth, is extreme."""
        if not isinstance(value, dict | list) or not value or self.rng(0.1):
            return self.extreme(value)
        copy = value.copy()
        key = self.one(list(value) if isinstance(value, dict) else range(len(value)))
        copy[key] = self.mutated(value[key])
        return copy

    # --- schemas ----------------------------------------------------------------------------------------------------
    def field(self, name: str, kind: str = "", *, nullable: bool = False) -> Field:
        kind = kind or self.one((*SCALARS, *SCALARS, *DENSE, "BinaryVector", "SparseFloatVector"))
        params: dict[str, Any] = {}
        field = {"fieldName": name, "dataType": kind, "elementTypeParams": params}
        if kind in (*DENSE, "BinaryVector"):
            params["dim"] = 32_768 if nullable and self.rng(0.1) else 8
        elif kind == "Array":
            field["elementDataType"] = self.one(("Int8", "Int64", "Double", "Bool", "VarChar"))
            params |= {"max_capacity": self.one((4, 4096)), "max_length": 64}
        elif kind == "VarChar":
            params["max_length"] = self.one((256, 65_535))
            if self.rng(0.6):
                params |= {"enable_analyzer": True, "enable_match": True, "analyzer_params": self.one(ANALYZERS)}
        field["nullable"] = nullable or self.rng(0.3)
        if kind in SCALARS and kind not in ("JSON", "Array") and self.rng(0.2):
            field["defaultValue"] = self.value(field, 0.2)
        return field

    def index(self, field: Field) -> dict[str, Any]:
        kind, index = field["dataType"], {"fieldName": field["fieldName"], "indexName": field["fieldName"]}
        if kind in DENSE:
            name = "HNSW" if kind == "Int8Vector" else self.one(_DENSE_INDEXES)
            params = {"nlist": 4, "m": 2, "nbits": 4} if "IVF" in name else {"M": 4, "efConstruction": 8}
            params = params if "IVF" in name or "HNSW" in name else {}
            return index | {"indexType": name, "metricType": self.one(("L2", "IP", "COSINE")), "params": params}
        if is_vector(field):
            metric = "HAMMING" if kind == "BinaryVector" else "BM25" if field["fieldName"] == "terms" else "IP"
            return index | {"indexType": "AUTOINDEX", "metricType": metric}
        name = self.one(_SCALAR_INDEXES.get(kind, ("INVERTED", "STL_SORT", "BITMAP", "AUTOINDEX")))
        params = {"min_gram": 1, "max_gram": 3} if name == "NGRAM" else {}
        if kind == "JSON":
            cast = self.one(("double", "varchar", "bool", "array_double", "json"))
            params = {"json_path": field["fieldName"] + '["a"]', "json_cast_type": cast}
        return index | {"indexType": name, "params": params}

    # --- rows -------------------------------------------------------------------------------------------------------
    def value(self, field: Field, extreme_share: float = 0.0) -> Any:
        """Return a value of the field. An extreme one is usually still within the type's range."""
        kind, is_extreme, number = field["dataType"], self.rng(extreme_share), self.random.randrange(20)
        dimension = field.get("elementTypeParams", {}).get("dim", 8)
        match kind:
            case "Bool":
                return number < 10
            case "Int8" | "Int32" | "Int64":
                half = 2 ** (int(kind[3:]) - 1)
                return self.one((-half, half - 1)) if is_extreme else number
            case "Float" | "Double":
                return self.one(FLOATS[: 9 if kind == "Float" else None]) if is_extreme else number / 4
            case "VarChar":
                return self.one(TEXTS) if is_extreme else " ".join(self.some(WORDS))
            case "Geometry":
                return self.one(GEOMETRIES) if is_extreme else f"POINT({number} {number % 7})"
            case "Timestamptz":
                return self.one(TIMES) if is_extreme else f"20{number:02}-05-01T00:00:00Z"
            case "JSON":
                leaf = self.one((*INTEGERS, *FLOATS, *TEXTS[:4], nested(250))) if is_extreme else number
                return {"a": self.one((leaf, [leaf, 1], {"a": leaf}, None, "red"))}
            case "Array":
                element = {"dataType": field["elementDataType"]}
                return [self.value(element, extreme_share) for _ in range(number % 4)]
            case "SparseFloatVector":
                return {str(2**32 - 2 if is_extreme else number): 3e38 if is_extreme else 0.5, "21": 1.0}
            case "BinaryVector":
                return [number] * (dimension // 8)
            case "Int8Vector":
                return [-128 if is_extreme else number] * dimension
        if is_extreme:
            return [self.one((0.0, 1e-45, 65_504.0 if kind == "Float16Vector" else 3e38))] * dimension
        return [self.random.randrange(-8, 8) / 4 for _ in range(8)] * (dimension // 8)

    # --- filters ----------------------------------------------------------------------------------------------------
    def filter(self, fields: Sequence[Field], depth: int = 0) -> str:
        if depth < 2 and self.rng(0.25):
            left, right = self.filter(fields, depth + 1), self.filter(fields, depth + 1)
            return self.one((f"({left}) and ({right})", f"({left}) or ({right})", f"not ({left})"))
        field = self.one([one for one in fields if not is_vector(one)])
        name, kind = field["fieldName"], field["dataType"]
        own, other = (json.dumps(self.value(field, 0.3), ensure_ascii=False) for _ in range(2))
        number, text = self.one((1, 3, *INTEGERS, *FLOATS)), json.dumps(self.one(WORDS + TEXTS), ensure_ascii=False)
        compare = self.one(("==", "!=", "<", ">="))
        forms = [f"{name} is null", f"{name} is not null"]
        if kind == "Geometry":
            relation = self.one(("equals", "touches", "overlaps", "crosses", "contains", "intersects", "within"))
            forms += [f"st_{relation}({name}, {own})"] * 4
            forms += [f"st_dwithin({name}, {own}, {number})", f"st_isvalid({name})"]
        elif kind == "Timestamptz":
            forms += [f"{name} {compare} ISO {own}", f"{name} + INTERVAL 'P{number}D' {compare} ISO {own}"]
        elif kind in ("JSON", "Array"):
            path = name + (self.one(('["a"]', '["a"][0]', '["a"]' * 200)) if kind == "JSON" else "")
            item = path if kind == "JSON" else f"{name}[{self.one((0, 1, *INTEGERS))}]"
            literal = self.one((number, text))
            forms += [f"{item} {compare} {literal}", f"{item} in [{literal}, 1]", f"{item} like {text}"]
            forms += [f"array_contains({path}, {literal})", f"array_length({path}) {compare} {number}"]
            forms += [f"json_contains_all({path}, [{literal}, [1]])", f"exists {item}", f"{item} * {number} > 2"]
        else:
            forms += [f"{name} {compare} {own}", f"{name} in [{own}, {other}]", f"{own} <= {name} < {other}"]
            if kind == "VarChar":
                forms += [f"{name} like {text}", f"{name} =~ {text}", f"text_match({name}, {text})"]
                forms += [f"phrase_match({name}, {own}, {number})", f'{name} like "%e_%"']
            elif kind != "Bool":
                forms += [f"{name} {self.one('+-*/%')} {number} {compare} {own}", f"{name} {compare} {number}"]
                forms += [f"{name} < {number} {self.one(('**', '<<', '/', '%'))} {self.one(INTEGERS)}"]
        return self.one(forms)
