"""The requests of the sweep. Each case makes one, by gRPC or REST, in which one list or text has `n` items."""

from __future__ import annotations

import base64
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from elanus.base.limits import (
    OUTPUT_FIELD_COUNT_MAX,
    PREDICATE_COUNT_MAX,
    QUERY_COUNT_MAX,
    SORT_KEY_COUNT_MAX,
    SUB_SEARCH_COUNT_MAX,
    TYPO_CHARACTERS_MAX,
    TYPO_TEXT_COUNT_MAX,
)
from elanus.wire.proto.messages import messages
from tests.bad_input.sweep.encoding import Repeated, Request, encode_json, encode_message

COLLECTION, ARRAYS = "rows", "arrays"
DIMENSION, ARRAY_DIMENSION = 8, 32
VECTOR = [0.5] * DIMENSION
FLOAT, VARCHAR, SPARSE, BINARY_LIST, FLOAT_LIST = 101, 21, 104, 300, 301
"""The types of placeholders."""


class Case(NamedTuple):
    """`counts` are values of `n` to try beside those that give certain sizes, such as a limit."""

    make: Callable[[int], Request]
    counts: tuple[int, ...] = ()
    needs_privilege: bool = True


CASES: dict[str, Case] = {}


def numbered(form: str, n: int) -> list[str]:
    return [form % number for number in range(1_000_000, 1_000_000 + n)]


def named(form: str, n: int, value: Any) -> dict[str, Any]:
    return dict.fromkeys(numbered(form, n), value)


def text_of(value: Any) -> str:
    return value if isinstance(value, str) else encode_json(value).decode()


def placeholders(kind: int, values: Any) -> bytes:
    return encode_message(messages().PlaceholderGroup.DESCRIPTOR, {"placeholders": [{"type": kind, "values": values}]})


def search_message(params: dict[str, Any] | None = None, **fields: Any) -> dict[str, Any]:
    pairs = {"anns_field": "vector", "topk": "10"} | {key: text_of(value) for key, value in (params or {}).items()}
    group = placeholders(FLOAT, [np.float32(VECTOR).tobytes()])
    return {"collection_name": COLLECTION, "search_params": pairs, "placeholder_group": group} | fields


def grpc_search(params: dict[str, Any] | None = None, **fields: Any) -> Request:
    return Request("Search", search_message(params, **fields), is_grpc=True)


def grpc_query(params: dict[str, str] | None = None, **fields: Any) -> Request:
    return Request("Query", {"collection_name": COLLECTION, "query_params": params or {}} | fields, is_grpc=True)


def grpc_hybrid(requests: Any, params: dict[str, str] | None = None, **fields: Any) -> Request:
    ranking = {"strategy": "rrf", "params": '{"k": 60}', "limit": "10"} | (params or {})
    members = {"collection_name": COLLECTION, "requests": requests, "rank_params": ranking} | fields
    return Request("HybridSearch", members, is_grpc=True)


def rest_search(route: str = "entities/search", **members: Any) -> Request:
    return Request(
        route, {"collectionName": COLLECTION, "data": [VECTOR], "annsField": "vector", "limit": 10} | members
    )


def rest_query(route: str = "entities/query", **members: Any) -> Request:
    return Request(route, {"collectionName": COLLECTION, "outputFields": ["count(*)"]} | members)


def rest_hybrid(searches: Any, **members: Any) -> Request:
    body = {"collectionName": COLLECTION, "search": searches, "rerank": {"strategy": "rrf"}, "limit": 10}
    return Request("entities/hybrid_search", body | members)


def add(name: str, grpc: Any = None, rest: Any = None, counts: tuple[int, ...] = (), **more: Any) -> None:
    for transport, make in (("grpc", grpc), ("rest", rest)):
        if make is not None:
            CASES[f"{name}-{transport}"] = Case(make, counts, **more)


# --- filters: both transports pass the same text to one parser, so they take turns ----------------------------------
def ring(n: int) -> str:
    angles = [2 * math.pi * step / (n + 2) for step in (*range(n + 2), 0)]
    return ",".join(f"{0.5 + 0.4 * math.cos(angle):.7f} {0.5 + 0.4 * math.sin(angle):.7f}" for angle in angles)


FILTERS: dict[str, Callable[[int], str]] = {
    "comparisons": lambda n: " and ".join(numbered("n!=%d", n)),
    "equalities": lambda n: " or ".join(numbered("n==%d", n)),
    "dynamic_keys": lambda n: " or ".join(numbered("k%d==1", n)),
    "likes": lambda n: " or ".join(numbered('text like "%%x%d_y%%"', n)),
    "text_matches": lambda n: " or ".join(numbered('text_match(text,"w%d")', n)),
    "keys": lambda n: f"id in [{','.join(numbered('%d', n))}]",
    "digits": lambda n: f"n in [{'1,' * n}1]",
    "floats": lambda n: f"meta['a'] in [{'1.5,' * n}1]",
    "strings": lambda n: "text in [" + ",".join(numbered('"%d"', n)) + "]",
    "escaped_strings": lambda n: "text in [" + '"\\n",' * n + '"a"]',
    "nested_lists": lambda n: f"json_contains_any(meta['a'], [{'[1],' * n}[1]])",
    "array_elements": lambda n: f"array_contains_all(tags, [{','.join(numbered('%d', n))}])",
    "open_lists": lambda n: "n in " + "[1" * n + "]",
    "open_string_lists": lambda n: "n in " + '["a"' * n + "]",
    "parentheses": lambda n: "(" * n + "n > 1" + ")" * n,
    "blanks": lambda n: " " * n + "?",
    "name": lambda n: "k" * n + " == 1",
    "path": lambda n: "meta" + "[1]" * n + " == 1",
    "hexadecimal": lambda n: "n == 0x" + "a" * n,
    "string": lambda n: f'text == "{"a" * n}"',
    "escapes": lambda n: 'text == "' + "\\n" * n + '"',
    "bad_escapes": lambda n: 'text == "' + "\\ud800" * n + '" ?',
    "like_plain": lambda n: f'text like "%{"a" * n}%"',
    "like_wildcards": lambda n: f'text like "{"w_" * n}%"',
    "like_backslashes": lambda n: 'text like "' + "\\\\" * n + 'x%"',
    "regex_plain": lambda n: f'text =~ "{"a" * n}"',
    "regex_alternatives": lambda n: 'text =~ "' + "|".join(numbered("%d|w1.{20}x", n)) + '"',
    "matched_terms": lambda n: f'text_match(text, "{" ".join(numbered("w%d", n))}")',
    "phrase": lambda n: f'phrase_match(text, "{" ".join(numbered("w%d", n))}", 1000)',
    "polygon": lambda n: f'st_touches(place, "POLYGON(({ring(n)}))")',
    "indexed_regex": lambda n: 'label =~ "' + "|".join(numbered("%d|w1.{20}x", n)) + '"',
}
for number, (name, text) in enumerate(FILTERS.items()):
    if number % 2:
        add(f"filter_{name}", grpc=lambda n, text=text: grpc_search(dsl=text(n)), counts=(100,))
    else:
        add(f"filter_{name}", rest=lambda n, text=text: rest_query(filter=text(n)), counts=(100,))
for name in ("matched_terms", "phrase"):
    add(f"most_{name}", rest=lambda n, name=name: rest_query(filter=FILTERS[name](n)), counts=(PREDICATE_COUNT_MAX,))
add(
    "matched_template",
    rest=lambda n: rest_query(filter=" or ".join(["text_match(text,{q})"] * 8), exprParams={"q": "w " * n}),
    counts=(8000,),
)
add("why_not", rest=lambda n: rest_search("/elanus/why_not", id=5, filter=FILTERS["comparisons"](n)))
add("explain", rest=lambda n: rest_query("/elanus/explain/query", filter=FILTERS["comparisons"](n)))


def add_template(name: str, text: str, member: str, values: Callable[[int], Any]) -> None:
    def grpc(n: int) -> Request:
        templates = {"v": {"array_val": {member: {"data": values(n)}}}}
        return grpc_query(expr=text, output_fields=["count(*)"], expr_template_values=templates)

    add(f"template_{name}", grpc, lambda n: rest_query(filter=text, exprParams={"v": values(n)}))


add_template("keys", "id in {v}", "long_data", lambda n: list(range(1 << 21, (1 << 21) + n)))
add_template("digits", "n in {v}", "long_data", lambda n: Repeated(1, n))
add_template("floats", "meta['a'] in {v}", "double_data", lambda n: Repeated(1.5, n))
add_template("strings", "text in {v}", "string_data", lambda n: numbered("%d", n))
add_template("empty_strings", "text in {v}", "string_data", lambda n: Repeated("", n))
add_template("empty_lists", "json_contains_any(meta['a'], {v})", "array_data", lambda n: Repeated({}, n))
add(
    "template_names",
    lambda n: grpc_query(expr="n > 1", expr_template_values=named("v%d", n, {"int64_val": 1})),
    lambda n: rest_query(filter="n > 1", exprParams=named("v%d", n, 1)),
)
add(
    "template_document",
    lambda n: grpc_query(
        expr="json_contains_any(meta['a'], {v})",
        expr_template_values={"v": {"array_val": {"json_data": {"data": [encode_json(Repeated([], n))]}}}},
    ),
    lambda n: rest_query(filter="json_contains_any(meta['a'], {v})", exprParams={"v": [Repeated([], n)]}),
)
add("get", rest=lambda n: rest_query("entities/get", id=list(range(1 << 21, (1 << 21) + n)), outputFields=["id"]))


# --- names ----------------------------------------------------------------------------------------------------------
def add_query(name: str, make: Callable[[int], dict[str, Any]], counts: tuple[int, ...] = ()) -> None:
    """Add a query whose `order`, `groups`, `outputs`, `partitions` and `limit` come from `make`."""

    def grpc(n: int) -> Request:
        made = make(n)
        names = {"order_by_fields": made.get("order"), "group_by_fields": made.get("groups")}
        params = {key: ",".join(value) for key, value in names.items() if value} | {"limit": str(made.get("limit", 10))}
        return grpc_query(params, output_fields=made.get("outputs", ["id"]), partition_names=made.get("partitions", []))

    def rest(n: int) -> Request:
        spelled = {
            "order": "orderByFields",
            "groups": "groupByFields",
            "outputs": "outputFields",
            "partitions": "partitionNames",
        }
        return rest_query(**{"outputFields": ["id"]} | {spelled.get(key, key): value for key, value in make(n).items()})

    add(name, grpc, rest, counts)


KEYS = (100, SORT_KEY_COUNT_MAX)
add_query("order_paths", lambda n: {"order": numbered("k%d", n), "limit": 16384}, KEYS)
add_query("order_paths_top", lambda n: {"order": numbered("k%d", n)}, KEYS)
add_query("order_repeats", lambda n: {"order": ["text:desc"] * n, "limit": 16384}, KEYS)
add_query("order_blanks", lambda n: {"order": [" " * n + 'meta["a"']})
add_query("order_commas", lambda n: {"order": ["n" + "," * n]})
add_query("order_colons", lambda n: {"order": ["n" + ":" * n]})
add_query("order_expression", lambda n: {"order": ["k" + " or k" * n]})
add_query("groups", lambda n: {"groups": ["id", *["n"] * n], "outputs": ["count(*)"]}, (SORT_KEY_COUNT_MAX - 1,))
add_query("group_paths", lambda n: {"groups": ["id", *numbered("k%d", n)], "outputs": ["count(*)"]}, (64,))
add_query("aggregates", lambda n: {"groups": ["id"], "outputs": [f"sum({' ' * (k % 1024)}n)" for k in range(n)]}, KEYS)
add_query("averages", lambda n: {"groups": ["id"], "outputs": [f"avg({' ' * (k % 1024)}k1)" for k in range(n)]}, KEYS)
add_query("maxima", lambda n: {"groups": ["id"], "outputs": [f"max({' ' * (k % 1024)}text)" for k in range(n)]}, KEYS)
add_query("outputs", lambda n: {"outputs": numbered("k%d", n), "limit": 16384}, (OUTPUT_FIELD_COUNT_MAX,))
add_query("empty_outputs", lambda n: {"outputs": Repeated("", n)})
add_query("output_name", lambda n: {"outputs": ["k" * n]})
add_query("partitions", lambda n: {"partitions": Repeated("_default", n)})
add(
    "search_order",
    lambda n: grpc_search({"topk": 16384, "order_by_fields": ",".join(numbered("k%d", n))}),
    lambda n: rest_search(limit=16384, orderByFields=numbered("k%d", n)),
    KEYS,
)
add("search_groups", lambda n: grpc_search({"group_by_fields": ",".join(numbered("k%d", n))}), counts=(64,))
add("collection_name", lambda n: grpc_search(collection_name="c" * n), lambda n: rest_search(collectionName="c" * n))
add("principal", lambda n: grpc_search(rls_principal="p" * n), lambda n: rest_search(rlsPrincipal="p" * n))
add(
    "parameters",
    lambda n: grpc_search(named("p%d", n, "1")),
    lambda n: rest_search(searchParams=named("p%d", n, 1)),
)
add(
    "parameter_value",
    lambda n: grpc_search({"params": {"p": Repeated([], n)}}),
    lambda n: rest_search(searchParams={"p": Repeated([], n)}),
)
add("time_fields", lambda n: grpc_query({"limit": "10", "time_fields": "year," * n}))
add("timezone", lambda n: grpc_query({"limit": "10", "timezone": "a/" * n}))

# --- queries of a search --------------------------------------------------------------------------------------------
QUERIES = (1000, QUERY_COUNT_MAX)
TOKEN = [1, 2] * (ARRAY_DIMENSION // 2)
TOKEN_BYTES = np.float32(TOKEN).tobytes()


def grpc_queries(kind: int, values: Any, field: str, limit: int = 10, **fields: Any) -> Request:
    return grpc_search({"anns_field": field, "topk": limit}, placeholder_group=placeholders(kind, values), **fields)


for name, limit in (("vectors", 1), ("deep_vectors", 16384)):
    add(
        name,
        lambda n, limit=limit: grpc_queries(FLOAT, Repeated(np.float32(VECTOR).tobytes(), n), "vector", limit),
        lambda n, limit=limit: rest_search(data=Repeated(VECTOR, n), limit=limit),
        QUERIES,
    )
add(
    "empty_queries",
    lambda n: grpc_queries(VARCHAR, Repeated(b"", n), "words"),
    lambda n: rest_search(data=Repeated([], n)),
    QUERIES,
)
add("dimensions", lambda n: grpc_queries(FLOAT, [bytes(4 * n)], "vector"), lambda n: rest_search(data=[Repeated(1, n)]))
add(
    "ids",
    lambda n: grpc_search(ids={"int_id": {"data": Repeated(1, n)}}),
    lambda n: rest_search(data=[], ids=Repeated(1, n)),
    QUERIES,
)
add(
    "texts",
    lambda n: grpc_queries(VARCHAR, Repeated("w1 w2 w3", n), "words"),
    lambda n: rest_search(annsField="words", data=Repeated("w1 w2 w3", n)),
    QUERIES,
)
add("text_terms", lambda n: grpc_queries(VARCHAR, [" ".join(numbered("w%d", n))], "words"))


def add_typos(name: str, texts: Callable[[int], Any], counts: tuple[int, ...]) -> None:
    def grpc(n: int) -> Request:
        params = {"anns_field": "words", "topk": 1000, "correct_typos": True}
        return grpc_search(params, placeholder_group=placeholders(VARCHAR, texts(n)), output_fields=["$query"])

    def rest(n: int) -> Request:
        params = {"correct_typos": True}
        return rest_search(annsField="words", data=texts(n), searchParams=params, outputFields=["$query"])

    add(f"typo_{name}", grpc, rest, counts)


def misspell(form: str, n: int) -> list[str]:
    """Return distinct words that no row has."""
    return [word.translate(str.maketrans("0123456789", "abcdefghij")) for word in numbered(form, n)]


add_typos("texts", lambda n: [f"w1 {word}" for word in misspell("%d" + "z" * 33, n)], (TYPO_TEXT_COUNT_MAX,))
add_typos("words", lambda n: [" ".join(["w1", *misspell("%d", n)])], (TYPO_CHARACTERS_MAX // 8 - 1,))
add("uneven_texts", lambda n: grpc_queries(VARCHAR, [" ".join(numbered("w%d", n)), *["w1"] * 16000], "words"))


def sparse_row(n: int) -> bytes:
    return np.stack([np.arange(n, dtype="<u4"), np.ones(n, "<f4").view("<u4")], axis=1).tobytes()


add(
    "sparse_terms",
    lambda n: grpc_queries(SPARSE, [sparse_row(n)], "sparse"),
    lambda n: rest_search(annsField="sparse", data=[named("%d", n, 1)]),
)
add("uneven_sparse", lambda n: grpc_queries(SPARSE, [sparse_row(n), *[sparse_row(1)] * 16000], "sparse"))
add(
    "max_sim",
    lambda n: grpc_queries(FLOAT_LIST, [TOKEN_BYTES * n], "tokens[float]", collection_name=ARRAYS),
    lambda n: rest_search(collectionName=ARRAYS, annsField="tokens[float]", data=[Repeated(TOKEN, n)]),
)
add(
    "uneven_max_sim",
    lambda n: grpc_queries(
        FLOAT_LIST, [TOKEN_BYTES * n, *[TOKEN_BYTES] * 4000], "tokens[float]", collection_name=ARRAYS
    ),
    lambda n: rest_search(
        collectionName=ARRAYS, annsField="tokens[float]", data=[Repeated(TOKEN, n), *[[TOKEN]] * 4000]
    ),
)
add("binary_max_sim", lambda n: grpc_queries(BINARY_LIST, [b"abcd" * n], "tokens[bits]", collection_name=ARRAYS))
add(
    "binary_lists",
    lambda n: grpc_queries(BINARY_LIST, Repeated(b"abcd" * 1000, n), "tokens[bits]", collection_name=ARRAYS),
)

# --- hybrid searches, facets, rerankers and highlights --------------------------------------------------------------
SEARCHES = (100, SUB_SEARCH_COUNT_MAX)
SUB_SEARCH = {"data": [VECTOR], "annsField": "vector", "limit": 10}
for name, limit in (("searches", 10), ("deep_searches", 16384)):
    add(
        name,
        lambda n, limit=limit: grpc_hybrid(Repeated(search_message({"topk": limit}), n)),
        lambda n, limit=limit: rest_hybrid(Repeated(SUB_SEARCH | {"limit": limit}, n)),
        SEARCHES,
    )
add("empty_searches", lambda n: grpc_hybrid(Repeated({}, n)), lambda n: rest_hybrid(Repeated({"data": []}, n)))
add("shared_filter", rest=lambda n: rest_hybrid([SUB_SEARCH] * 1024, filter=FILTERS["comparisons"](n)), counts=(100,))
add(
    "shared_outputs", lambda n: grpc_hybrid([search_message()] * 1024, output_fields=numbered("k%d", n)), counts=(5000,)
)
add("shared_partitions", rest=lambda n: rest_hybrid([SUB_SEARCH] * 1024, partitionNames=Repeated("_default", n)))
add(
    "scores",
    lambda n: grpc_hybrid(
        [search_message()] * 1024, {"limit": "1000"}, output_fields=[f"$score[{k % 1024}]" for k in range(n)]
    ),
)
add(
    "weights",
    lambda n: grpc_hybrid([search_message()], {"strategy": "weighted", "params": text_of({"weights": Repeated(1, n)})}),
)


def add_facets(name: str, grpc: Callable[[int], dict[str, Any]], rest: Callable[[int], dict[str, Any]]) -> None:
    level = {"fields": ["id"], "size": 10_000}
    add(
        f"facet_{name}",
        lambda n: grpc_search(search_aggregation=level | grpc(n)),
        lambda n: rest_search(searchAggregation=level | rest(n)),
        KEYS,
    )


add_facets(
    "metrics",
    lambda n: {"metrics": named("m%d", n, {"op": "max", "field_name": "n"})},
    lambda n: {"metrics": named("m%d", n, {"op": "max", "fieldName": "n"})},
)
add_facets(
    "text_metrics",
    lambda n: {"metrics": named("m%d", n, {"op": "max", "field_name": "text"})},
    lambda n: {"metrics": named("m%d", n, {"op": "avg", "fieldName": "k1"})},
)
add_facets(
    "alias",
    lambda n: {"metrics": {"m" * n: {"op": "max", "field_name": "n"}}},
    lambda n: {"metrics": {"m" * n: {"op": "max", "fieldName": "n"}}},
)
add_facets(
    "order", lambda n: {"order": Repeated({"key": "_key"}, n)}, lambda n: {"order": Repeated({"key": "_key"}, n)}
)
add_facets(
    "sort",
    lambda n: {"top_hits": {"size": 1, "sort": Repeated({"field_name": "k1"}, n)}},
    lambda n: {"topHits": {"size": 1, "sort": Repeated({"fieldName": "k1"}, n)}},
)
add_facets("fields", lambda n: {"fields": Repeated("n", n)}, lambda n: {"fields": Repeated("n", n)})


def add_boosts(name: str, filters: Callable[[int], list[str]]) -> None:
    def boosts(n: int, kind: Any) -> dict[str, Any]:
        params = {"reranker": "boost", "weight": "1"}
        return {"functions": [{"name": "b", "type": kind, "params": params | {"filter": one}} for one in filters(n)]}

    add(
        name,
        lambda n: grpc_search({"topk": 16384}, function_score=boosts(n, 3)),
        lambda n: rest_search(functionScore=boosts(n, "Rerank")),
        (1000,),
    )


add_boosts("boosts", lambda n: numbered("n == %d", n))
add_boosts("boost_filter", lambda n: [FILTERS["comparisons"](n)])
add("chains", lambda n: grpc_search(function_chains=Repeated({}, n)))
add("chain_operations", lambda n: grpc_search(function_chains=[{"stage": 1, "ops": Repeated({}, n)}]))
add(
    "chain_values",
    lambda n: grpc_search(function_chains=[{"ops": [{"params": {"p": {"array_value": {"values": Repeated({}, n)}}}}]}]),
)


def add_highlighter(name: str, params: Callable[[int], dict[str, Any]]) -> None:
    def grpc(n: int) -> Request:
        pairs = {"highlight_search_text": "true"} | {key: text_of(value) for key, value in params(n).items()}
        return grpc_queries(VARCHAR, ["w1 w2"], "words", 1000, highlighter={"params": pairs})

    def rest(n: int) -> Request:
        return rest_search(
            annsField="words", data=["w1 w2"], highlighter={"params": {"highlight_search_text": True} | params(n)}
        )

    add(f"highlight_{name}", grpc, rest)


def highlight_query(text: str) -> dict[str, str]:
    return {"type": "TextMatch", "field": "text", "text": text}


add_highlighter("queries", lambda n: {"highlight_query": list(map(highlight_query, numbered("w%d", n)))})
add_highlighter("terms", lambda n: {"highlight_query": [highlight_query(" ".join(numbered("w%d", n)))]})
add_highlighter("tags", lambda n: {"pre_tags": Repeated("", n)})
add_highlighter("tag", lambda n: {"pre_tags": ["a" * n]})
add(
    "explained_message",
    rest=lambda n: Request(
        "/elanus/explain/message",
        {
            "collectionName": COLLECTION,
            "method": "HybridSearch",
            "message": base64.b64encode(grpc_hybrid(Repeated({}, n)).encode()).decode(),
        },
    ),
)


# --- calls that need no privilege -----------------------------------------------------------------------------------
def add_open(
    name: str, method: str, fields: Any, route: str = "", body: Any = None, counts: tuple[int, ...] = ()
) -> None:
    grpc = (lambda n: Request(method, fields(n), is_grpc=True)) if method else None
    rest = (lambda n: Request(route, body(n))) if route else None
    add(name, grpc, rest, counts, needs_privilege=False)


def add_analyzer(
    name: str, texts: Callable[[int], Any], params: Callable[[int], Any], counts: tuple[int, ...] = ()
) -> None:
    add_open(
        f"analyzer_{name}",
        "RunAnalyzer",
        lambda n: {"placeholder": texts(n), "analyzer_params": text_of(params(n)), "with_detail": 1, "with_hash": 1},
        "common/run_analyzer",
        lambda n: {"text": texts(n), "analyzerParams": text_of(params(n)), "withDetail": True, "withHash": True},
        counts,
    )


WORDS = [" ".join(numbered("w%d", 5000))]
add_analyzer("text", lambda n: ["a " * n], lambda n: "", (2_000_000,))
add_analyzer("texts", lambda n: Repeated("", n), lambda n: "", (1 << 18,))
add_analyzer("filters", lambda n: WORDS, lambda n: {"tokenizer": "standard", "filter": Repeated("lowercase", n)})
add_analyzer("stop_words", lambda n: WORDS, lambda n: {"type": "standard", "stop_words": numbered("s%d", n)})
add_analyzer("options", lambda n: WORDS, lambda n: {"tokenizer": "standard"} | named("o%d", n, 1))
add_analyzer(
    "synonyms",
    lambda n: WORDS,
    lambda n: {"tokenizer": "standard", "filter": [{"type": "synonym", "synonyms": numbered("w%d, x", n)}]},
)
add_analyzer(
    "compounds",
    lambda n: WORDS,
    lambda n: {"tokenizer": "standard", "filter": [{"type": "decompounder", "word_list": numbered("%d", n)}]},
)
add_open(
    "unknchecked_members",
    "ShowCollections",
    lambda n: {15: Repeated(0, n)},
    "collections/list",
    lambda n: named("m%d", n, 1),
)
add_open("unknown_value", "", None, "collections/list", lambda n: {"other": Repeated([], n)})
add_open("unknown_objects", "", None, "/elanus/status", lambda n: {"other": Repeated({}, n)})
add_open("collection_names", "ShowCollections", lambda n: {"collection_names": Repeated("rows", n), "type": 1})
add_open(
    "described_names", "BatchDescribeCollection", lambda n: {"collection_name": Repeated("rows", n)}, counts=(65_536,)
)
add_open("flushed_names", "Flush", lambda n: {"collection_names": Repeated("rows", n)})
add_open(
    "database_name",
    "ShowCollections",
    lambda n: {"db_name": "d" * n},
    "collections/list",
    lambda n: {"dbName": "d" * n},
)
add_open("client_information", "Connect", lambda n: {"client_info": {"reserved": named("k%d", n, "")}})
add_open("metrics", "GetMetrics", lambda n: {"request": text_of({"metric_type": Repeated([], n)})})
add_open("status_filter", "", None, "/elanus/status", lambda n: {"nameContains": "ß" * n})
add_open("description", "UpdateCredential", lambda n: {"username": "nobody", "description": "d" * n})
add_open(
    "password",
    "UpdateCredential",
    lambda n: {"username": "nobody", "oldPassword": "YWFh" * n, "newPassword": "YWFh" * 4},
    "users/update_password",
    lambda n: {"userName": "nobody", "password": "a" * n, "newPassword": "a" * 12},
)
add_open("key_description", "", None, "/elanus/keys/create", lambda n: {"userName": "nobody", "description": "d" * n})
add_open("key_id", "", None, "/elanus/keys/revoke", lambda n: {"keyId": "k" * n})
add_open("job_id", "", None, "/elanus/jobs/cancel", lambda n: {"jobId": "1" * n})
