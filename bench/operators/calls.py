"""The calls, each with new values every time, and with its SQL if DuckDB has the operator."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
from pymilvus import AnnSearchRequest, Function, FunctionType, LexicalHighlighter, RRFRanker, SearchAggregation, TopHits

from bench.operators.catalogue import DIMENSION, EPOCH, NAME, ROWS_PER_SELLER, normalize

SAMPLE_ROWS: Final = 5000
type Rows = list[tuple[Any, ...]]
type Condition = tuple[str, str]
"""A filter, and the same in SQL; that is empty if DuckDB lacks the operator."""


class Call(NamedTuple):
    """One request, which `run` makes through a client. `read` returns the rows that `sql` must return too."""

    run: Callable[[Any], object]
    sql: str = ""
    read: Callable[[Any], Rows] | None = None


class Draw:
    """Draws the values of calls from the catalogue."""

    def __init__(self, table: pa.Table) -> None:
        self.rng = np.random.default_rng(3)
        self.row_count = len(table)
        self._sample = table.slice(0, SAMPLE_ROWS).to_pydict()

    def number(self, stop: int, start: int = 0) -> int:
        return int(self.rng.integers(start, stop))

    def value(self, name: str) -> Any:
        return self._sample[name][self.number(len(self._sample[name]))]

    def vectors(self, count: int = 1) -> np.ndarray:
        stored = np.array([self.value("vector") for _ in range(count)])
        return normalize(stored + self.rng.normal(0, 0.08, (count, DIMENSION)))

    def words(self, count: int = 1) -> str:
        return " ".join(re.findall("[a-z]{4,}", self.value("text") + self.value("text"))[:count])

    def phrase(self) -> str:
        return str(re.findall("[a-z]{4,} [a-z]{4,}", " ".join(self.value("text") for _ in range(3)))[0])

    def sellers(self, count: int) -> list[int]:
        return list(self.rng.integers(self.row_count // ROWS_PER_SELLER, size=count).tolist())

    def second(self) -> int:
        return EPOCH + 60 * self.number(self.row_count)

    def time(self) -> str:
        return datetime.fromtimestamp(self.second(), UTC).isoformat()

    def most(self) -> str:
        """Return a filter that nearly all rows pass."""
        return f"price > {self.rng.uniform(1, 20):.3f}"


def _same(text: str) -> Condition:
    return text, text.replace("[", "(").replace("]", ")")


def _both(text: str, sql: str, *values: object) -> Condition:
    return text.format(*values), sql.format(*values)


def _between(name: str, low: int, width: int) -> Condition:
    return _same(f"{name} >= {low} and {name} < {low + width}")


def _near(draw: Draw) -> Condition:
    x, y = draw.value("x"), draw.value("y")
    chord = f"sin(radians(y - {y}) / 2) ^ 2 + cos(radians(y)) * cos(radians({y})) * sin(radians(x - {x}) / 2) ^ 2"
    return f"st_dwithin(place, 'POINT ({x} {y})', 10000)", f"12742000 * asin(sqrt({chord})) <= 10000"


def _inside(draw: Draw, width: float) -> Condition:
    x, y = draw.rng.uniform(5, 15 - width), draw.rng.uniform(45, 55 - width)
    ring = f"{x} {y}, {x + width} {y}, {x + width} {y + width}, {x} {y + width}, {x} {y}"
    return f"st_within(place, 'POLYGON(({ring}))')", f"x > {x} and x < {x + width} and y > {y} and y < {y + width}"


FILTERS: Final[dict[str, Callable[[Draw], Condition]]] = {
    "integer ==": lambda d: _same(f"seller == {d.sellers(1)[0]}"),
    "integer in 10": lambda d: _same(f"seller in {d.sellers(10)}"),
    "integer in 250": lambda d: _same(f"seller in {d.sellers(250)}"),
    "integer not in 10": lambda d: _same(f"seller not in {d.sellers(10)}"),
    "integer ==, 30 times or": lambda d: _same(" or ".join(f"seller == {one}" for one in d.sellers(30))),
    "integer %": lambda d: _same(f"seller % {d.number(400, 50)} == {d.number(50)}"),
    "integer range, 1,000 rows": lambda d: _between("created", d.second(), 60_000),
    "integer range, 30 %": lambda d: _between("area", d.number(70), 30),
    "double range, 10 %": lambda d: _between("price", d.number(900), 100),
    "bool, null, float": lambda d: _same(f"stocked == true and (rating is null or rating > {d.number(320, 192) / 64})"),
    "two fields compared": lambda d: _same(f"area < seller and {d.most()}"),
    "timestamp >": lambda d: _both("added > ISO '{0}'", "added > '{0}'", d.time()),
    "timestamp + 7 days": lambda d: _both(
        "added + INTERVAL 'P7D' > ISO '{0}'", "added + interval 7 day > '{0}'", d.time()
    ),
    "timestamp + 1 month": lambda d: _both(
        "added + INTERVAL 'P1M' > ISO '{0}'", "added + interval 1 month > '{0}'", d.time()
    ),
    "string ==": lambda d: _same(f"brand == 'brand-{d.number(1000)}'"),
    "string !=": lambda d: _same(f"brand != 'brand-{d.number(1000)}'"),
    "string >": lambda d: _same(f"title > '{d.value('title')}'"),
    "key like a%": lambda d: _same(f"id like '{d.value('id')[:4]}%'"),
    "key !=": lambda d: _same(f"id != '{d.value('id')}'"),
    "title like a%": lambda d: _same(f"title like '{d.value('title')[:6]}%'"),
    "title like %a%": lambda d: _same(f"title like '%{d.words()}%'"),
    "brand like %a%": lambda d: _same(f"brand like '%d-{d.number(999, 10)}%'"),
    "title regex (?i)": lambda d: _both("title =~ '(?i){0}'", "title ilike '%{0}%'", d.words()),
    "text like %a b%": lambda d: _same(f"text like '%{d.phrase()}%'"),
    "text like %a%b%": lambda d: _same(f"text like '%{d.phrase().replace(' ', '%')}%'"),
    "text_match": lambda d: (f"text_match(text, '{d.words(2)}')", ""),
    "phrase_match": lambda d: (f"phrase_match(text, '{d.phrase()}')", ""),
    "phrase_match, slop": lambda d: (f"phrase_match(text, '{d.phrase()}', 2)", ""),
    "fuzzy match": lambda d: (f"text_match_fuzzy(text, '{d.words(2)}', max_edit_distance=2)", ""),
    "array contains": lambda d: _same(f"array_contains(tags, 'tag-{d.number(500)}')"),
    "array contains all": lambda d: _both(
        "array_contains_all(tags, {0})", "list_has_all(tags, {0})", d.value("tags")[:2]
    ),
    "array not contains": lambda d: _same(f"not array_contains(tags, 'tag-{d.number(500)}')"),
    "array [0] ==": lambda d: _both("tags[0] == 'tag-{0}'", "tags[1] = 'tag-{0}'", d.number(500)),
    "array length": lambda d: _same(f"array_length(tags) > 2 and {d.most()}"),
    "JSON ==": lambda d: _both("meta['user'] == 'u{0}'", "(meta->>'user') = 'u{0}'", *d.sellers(1)),
    "JSON !=": lambda d: _both("meta['user'] != 'u{0}'", "(meta->>'user') != 'u{0}'", *d.sellers(1)),
    "JSON >, 50 %": lambda d: _both("meta['views'] > {0}", "(meta->>'views')::int > {0}", d.number(600_000, 400_000)),
    "JSON rare key ==": lambda d: _both(
        "meta['promo'] == 'p{0}' and {1}", "(meta->>'promo') = 'p{0}' and {1}", d.number(50), d.most()
    ),
    "JSON absent key": lambda d: _both("not (exists meta['old']) and {0}", "(meta->>'old') is null and {0}", d.most()),
    "JSON like %a%": lambda d: _both(
        "meta['file']['path'] like '%{0}%'", "(meta->>'$.file.path') like '%{0}%'", d.words()
    ),
    "JSON contains": lambda d: (f"json_contains(meta['labels'], 'l{d.number(300)}')", ""),
    "st_dwithin 10 km": _near,
    "st_within, 0.1 %": partial(_inside, width=0.3),
    "st_within, 4 %": partial(_inside, width=2),
}


def _query(condition: str, fields: Sequence[str], sql: str = "", *, is_ordered: bool = True, **options: Any) -> Call:
    def run(client: Any) -> Any:
        return client.query(NAME, condition, output_fields=list(fields), **options)

    def read(client: Any) -> Rows:
        rows = [tuple(row[name] for name in fields) for row in run(client)]
        return rows if is_ordered else sorted(rows)

    return Call(run, sql, read)


def _search(draw: Draw, count: int = 1, **options: Any) -> Call:
    vectors = draw.vectors(count)
    return Call(lambda client: client.search(NAME, vectors, anns_field="vector", **{"limit": 10, **options}))


def _search_filtered(draw_condition: Callable[[Draw], Condition], draw: Draw) -> Call:
    """DuckDB only counts the rows that pass."""
    text, sql = draw_condition(draw)
    count = _query(text, ["count(*)"], sql and f"select count(*) from items where {sql}")
    return count._replace(run=_search(draw, filter=text).run)


def _search_terms(draw: Draw, count: int = 1, **options: Any) -> Call:
    texts = [draw.words(4) for _ in range(count)]
    return Call(lambda client: client.search(NAME, texts, anns_field="terms", **{"limit": 10, **options}))


def _search_both(draw: Draw, condition: str, **options: Any) -> Call:
    queries = (draw.vectors(), "vector"), ([draw.words(4)], "terms")
    requests = [AnnSearchRequest(data, field, {}, limit=50, expr=condition) for data, field in queries]
    return Call(lambda client: client.hybrid_search(NAME, requests, RRFRanker(), limit=10, **options))


def _search_facets(draw: Draw) -> Call:
    logging.getLogger("pymilvus").setLevel(logging.ERROR)  # It warns of its own default limit.
    vectors = draw.vectors()
    facets = SearchAggregation(["brand"], size=10, metrics={"mean": {"avg": "price"}}, top_hits=TopHits(3))
    return Call(lambda client: client.search(NAME, vectors, anns_field="vector", search_aggregation=facets))


def _order(keys: list[str], sql_keys: str, condition: str = "", offset: int = 0) -> Call:
    sql = f"select id, title from items where {condition or 'true'} order by {sql_keys}, id limit 20 offset {offset}"
    return _query(condition, ["id", "title"], sql, order_by=keys, limit=20, offset=offset)


def _aggregate(keys: list[str], aggregates: list[str], condition: str, selected: str = "") -> Call:
    sql = f"select {selected or ', '.join(keys + aggregates)} from items where {condition or 'true'}"
    options = {"group_by_fields": keys} if keys else {}
    return _query(condition, keys + aggregates, f"{sql} group by all order by all", is_ordered=False, **options)


def _count(condition: str) -> Call:
    return _query(condition, ["count(*)"], f"select count(*) from items where {_same(condition)[1]}")


def _page(condition: str) -> Call:
    """Return all fields of a late page. DuckDB's form of them differs, so its rows are not compared."""
    sql = f"select * exclude added from items where {condition} limit 20 offset 10000"
    return Call(_query(condition, ["*"], limit=20, offset=10_000).run, sql)


def _call(method: str, *arguments: Any, **options: Any) -> Call:
    return Call(lambda client: getattr(client, method)(NAME, *arguments, **options))


def _iterate(method: str, batch_count: int, *arguments: Any, **options: Any) -> Call:
    def run(client: Any) -> None:
        iterator = getattr(client, method)(NAME, *arguments, **options)
        for _ in range(batch_count):
            iterator.next()
        iterator.close()

    return Call(run)


def _rank(fields: list[str], **params: Any) -> Any:
    return Function("ranker", FunctionType.RERANK, fields, params=params)


CALLS: Final[dict[str, Callable[[Draw], Call]]] = {
    "search": _search,
    **{f"search, {name}": partial(_search_filtered, draw_condition) for name, draw_condition in FILTERS.items()},
    "search, all fields": partial(_search, output_fields=["*"]),
    "search, top 1,000, all fields": partial(_search, limit=1000, output_fields=["*"]),
    "search, offset 5,000": partial(_search, offset=5000, output_fields=["text", "meta"]),
    "search, 1,000 queries": partial(_search, count=1000),
    "search, 1,000 queries, 10 %": lambda d: _search(d, 1000, filter=f"price < {d.number(110, 90)}"),
    "search, by key": lambda d: _call("search", ids=[d.value("id")], anns_field="vector"),
    "search, radius": partial(_search, limit=100, search_params={"params": {"radius": 0.9}}),
    "search, ring": partial(_search, search_params={"params": {"radius": 0.5, "range_filter": 0.8}}),
    "search, 10 of 100 areas": partial(_search, group_by_field="area"),
    "search, groups of a bool": partial(_search, group_by_field="stocked"),
    "search, strict groups of JSON": partial(
        _search, group_by_field='meta["user"]', group_size=3, strict_group_size=True
    ),
    "search, facets": _search_facets,
    "search, decay": lambda d: _search(
        d, limit=100, ranker=_rank(["created"], reranker="decay", function="gauss", origin=EPOCH, scale=10**7)
    ),
    "search, boost": lambda d: _search(
        d, limit=100, ranker=_rank([], reranker="boost", weight=2, filter=f"brand == 'brand-{d.number(99)}'")
    ),
    "search, MMR": lambda d: _search(d, ranker=_rank(["vector"], reranker="mmr")),
    "search iterator, 1 batch of 100": lambda d: _iterate("search_iterator", 1, d.vectors(), 100, anns_field="vector"),
    "search iterator, 30 of 1,000": lambda d: _iterate("search_iterator", 30, d.vectors(), 1000, anns_field="vector"),
    "BM25": _search_terms,
    "BM25, filter": lambda d: _search_terms(d, filter=f"price < {d.number(500, 50)}"),
    "BM25, 100 queries": partial(_search_terms, count=100),
    "BM25, groups": partial(_search_terms, group_by_field="brand"),
    "BM25, 100 highlights": lambda d: _search_terms(
        d, limit=100, highlighter=LexicalHighlighter(highlight_search_text=True)
    ),
    "hybrid": lambda d: _search_both(d, ""),
    "hybrid, like": lambda d: _search_both(d, f"title like '%{d.words()}%'"),
    "hybrid, groups": lambda d: _search_both(d, "", group_by_field="brand"),
    "order by double": lambda d: _order(["price:desc"], "price desc"),
    "order by time": lambda d: _order(["created:desc"], "created desc"),
    "order by time, filter": lambda d: _order(["created:desc"], "created desc", d.most()),
    "order by nullable": lambda d: _order(["rating:asc"], "rating"),
    "order by string": lambda d: _order(["title:asc"], "title"),
    "order by string, filter": lambda d: _order(["title:asc"], "title", d.most()),
    "order by number, string": lambda d: _order(["price:asc", "title:asc"], "price, title"),
    "order by string, number": lambda d: _order(["brand:desc", "price:asc"], "brand desc, price"),
    "order by key, descending": lambda d: _order(["id:desc"], "id desc"),
    "order by JSON number": lambda d: _order(['meta["views"]:desc'], "(meta->>'views')::int desc"),
    "order by JSON string": lambda d: _order(['meta["user"]:desc'], "(meta->>'user') desc"),
    "order by, offset 10,000": lambda d: _order(["price:desc"], "price desc", offset=10_000),
    "query, offset 10,000, all fields": lambda d: _page(d.most()),
    "query, sample": lambda d: _call("query", "random_sample(0.01)", ["title"], limit=100),
    "query iterator, 30 of 1,000": lambda d: _iterate(
        "query_iterator", 30, 1000, filter=d.most(), output_fields=["title"]
    ),
    "query iterator, like, 5 of 100": lambda d: _iterate(
        "query_iterator", 5, 100, filter=f"text like '%{d.words()}%'", output_fields=["title"]
    ),
    "get 1,000, all fields": lambda d: _call("get", [d.value("id") for _ in range(1000)]),
    "count": lambda d: _count(d.most()),
    "count, integer in 250": lambda d: _count(f"seller in {d.sellers(250)}"),
    "max of all": lambda d: _aggregate([], ["max(created)"], ""),
    "sum, avg": lambda d: _aggregate([], ["sum(seller)", "avg(price)"], d.most()),
    "count by integer": lambda d: _aggregate(["area"], ["count(*)"], d.most()),
    "count by string": lambda d: _aggregate(["brand"], ["count(*)", "avg(price)"], d.most()),
    "count by JSON": lambda d: _aggregate(['meta["colour"]'], ["count(*)"], d.most(), "meta->>'colour', count(*)"),
    "max of JSON": lambda d: _aggregate([], ['max(meta["views"])'], d.most(), "max((meta->>'views')::int)"),
}
