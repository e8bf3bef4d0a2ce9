"""Decodes successful responses into pymilvus's result types.

Results with plain scalars are subclasses that are built and read without Python code per row. Each decoder
returns None for a response that it leaves to pymilvus.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache, partial
from itertools import accumulate, pairwise, repeat
from typing import Any, Final

import msgspec
from pymilvus import DataType
from pymilvus.client.entity_helper import extract_dynamic_field_from_result
from pymilvus.client.search_result import Hit, HybridHits, SearchResult
from pymilvus.client.types import HybridExtraList, OmitZeroDict, get_extra_info
from pymilvus.client.utils import len_of
from pymilvus.grpc_gen import milvus_pb2, schema_pb2

from elanus.client.internals import require_names
from elanus.client.rows import SCALAR_MEMBERS
from elanus.model.statements import PlainRows

KEY_NAMES_MAX: Final = 256
_SUCCESS: Final = b"\x0a\x00"
"""How a response starts whose status is empty: no error, and no costs to report."""
_STATUS_TAG: Final = _SUCCESS[0]
_MEMBERS: Final = {int(kind): member for kind, member in SCALAR_MEMBERS.items()}
_LAZY_TYPES: Final = frozenset(
    int(kind)
    for kind in (
        *(DataType.JSON, DataType.FLOAT_VECTOR, DataType.FLOAT16_VECTOR, DataType.BFLOAT16_VECTOR),
        *(DataType.BINARY_VECTOR, DataType.INT8_VECTOR, DataType.SPARSE_FLOAT_VECTOR),
    )
)
"""The types that `HybridExtraList` decodes when a row is read."""
HITS_ARE_DICTS: Final = issubclass(Hit, dict)
"""In early releases of pymilvus 2.6, a hit is a `UserDict`, and searches are left to pymilvus."""
_HAS_ELEMENTS: Final = "element_indices" in schema_pb2.SearchResultData.DESCRIPTOR.fields_by_name
_NO_EXTRA: Final = dict(get_extra_info(None))
_decode_plain = msgspec.msgpack.Decoder(PlainRows).decode
_parse_search = milvus_pb2.SearchResults.FromString
_parse_query = milvus_pb2.QueryResults.FromString
_parse_mutation = milvus_pb2.MutationResult.FromString


class _Hit(Hit):
    """A hit. Its class knows the primary key's name."""

    _pk_name = ""
    __init__: Any = dict.__init__
    __getitem__ = dict.__getitem__

    def __missing__(self, name: str) -> Any:
        entity: dict[str, Any] = dict.get(self, "entity", {})
        return entity[name]

    def __reduce__(self) -> tuple[Any, ...]:
        return partial(Hit, pk_name=self._pk_name), (dict(self),)


@lru_cache(maxsize=KEY_NAMES_MAX)
def _hit_class(key: str) -> Any:
    return type("Hit", (_Hit,), {"_pk_name": key})


class _Hits(HybridHits):
    """The hits of one query."""

    lazy_field_data = ()
    dynamic_fields: frozenset[str] = frozenset()
    has_materialized = True
    start = 0
    __init__: Any = list.__init__
    __getitem__ = list.__getitem__
    __iter__ = list.__iter__


class _SearchResult(SearchResult):
    """The hits of all queries."""

    recalls = None
    _search_iterator_v2_results = schema_pb2.SearchIteratorV2Results()
    __init__: Any = list.__init__

    @property
    def agg_buckets(self) -> list[Any]:
        """No buckets, since searches with an aggregation are left to pymilvus."""
        return []


class _Rows(HybridExtraList):
    """The rows of a query without lazily decoded fields."""

    __getitem__ = list.__getitem__
    __iter__ = list.__iter__


def _verify_result_types() -> None:
    """Raise AttributeError unless pymilvus's own results have the state that the subclasses above set."""
    result = SearchResult(
        schema_pb2.SearchResultData(num_queries=1, topks=[1], scores=[0], ids={"int_id": {"data": [1]}})
    )
    require_names(result, "extra", "recalls", "_session_ts", "_search_iterator_v2_results")
    if HITS_ARE_DICTS:
        require_names(result[0], "ids", "distances", "lazy_field_data", "dynamic_fields", "has_materialized", "start")
        require_names(result[0][0], "_pk_name")


_verify_result_types()


def _values(field: Any) -> list[Any]:
    values: list[Any] = getattr(field.scalars, _MEMBERS[field.type]).data[:]
    validity = field.valid_data
    if validity:
        return [value if is_valid else None for value, is_valid in zip(values, validity, strict=True)]
    return values


def _dicts(names: list[str], rows: Iterable[Any]) -> Iterator[dict[str, Any]]:
    return map(dict, map(zip, repeat(names), rows))


def search_result(reply: bytes) -> Any:
    """Decode `SearchResults` or `PlainRows`."""
    if reply[0] != _STATUS_TAG:
        plain = _decode_plain(reply)
        result = _SearchResult((_hits(plain.key_name, plain.keys, plain.scores, plain.names, plain.rows),))
        result.extra, result._session_ts = {}, plain.session_timestamp
        return result
    if not reply.startswith(_SUCCESS):
        return None
    response = _parse_search(reply)
    found = response.results
    fields = found.fields_data[:]
    names = [field.field_name for field in fields if field.type in _MEMBERS]
    has_more = found.recalls or (_HAS_ELEMENTS and found.HasField("element_indices"))
    if has_more or len(names) < len(fields) or not HITS_ARE_DICTS:
        return SearchResult(found, -1, status=response.status, session_ts=response.session_ts)
    ids, key = found.ids, found.primary_field_name or "id"
    keys, scores = ids.int_id.data[:] or ids.str_id.data[:], found.scores[:]
    rows = list(zip(*map(_values, fields), strict=False))
    result = _SearchResult()
    result.extra, result._session_ts = {}, response.session_ts
    for start, end in pairwise(accumulate(found.topks[:], initial=0)):
        result.append(_hits(key, keys[start:end], scores[start:end], names, rows[start:end]))
    return result


def _hits(key: str, keys: list[Any], scores: list[float], names: list[str], rows: Any) -> Any:
    hit = _hit_class(key)
    if rows:
        found = zip(keys, scores, _dicts(names, rows), strict=False)
        hits = _Hits([hit({key: one, "distance": score, "entity": entity}) for one, score, entity in found])
    else:
        hits = _Hits(
            [hit({key: one, "distance": score, "entity": {}}) for one, score in zip(keys, scores, strict=False)]
        )
    hits.ids, hits.distances = keys, scores
    return hits


def query_result(reply: bytes) -> Any:
    """Decode `QueryResults` or `PlainRows`."""
    if reply[0] != _STATUS_TAG:
        plain = _decode_plain(reply)
        extra = _NO_EXTRA | {"iterator_session_ts": plain.session_timestamp}
        return _Rows([], _dicts(plain.names, plain.rows or ()), extra=extra)
    if not reply.startswith(_SUCCESS):
        return None
    response = _parse_query(reply)
    names, lazy = [], []
    columns: list[Any] = []
    for field in response.fields_data:
        kind = field.type
        if kind in _MEMBERS:
            names.append(field.field_name)
            columns.append(_values(field))
        elif kind in _LAZY_TYPES:
            lazy.append(field)
            if field.field_name != "$meta":
                names.append(field.field_name)
                columns.append(repeat(None, len_of(field)))
        else:
            return None
    if not names or getattr(response, "element_indices", None):
        return None
    extra = _NO_EXTRA | {"iterator_session_ts": response.session_ts}
    rows = _dicts(names, zip(*columns, strict=False))
    if not lazy:
        return _Rows(lazy, rows, extra=extra)
    dynamic = extract_dynamic_field_from_result(response)[1]
    return HybridExtraList(lazy, rows, extra=extra, dynamic_fields=dynamic)


def write_result(method: str, reply: bytes) -> tuple[Any, int] | None:
    """Decode the `MutationResult` of an insert, upsert or delete. Return the result and the write's timestamp."""
    if not reply.startswith(_SUCCESS):
        return None
    response = _parse_mutation(reply)
    ids = response.IDs
    keys = ids.int_id.data or ids.str_id.data or []
    if method == "Insert":
        result = OmitZeroDict(insert_count=response.insert_cnt, ids=keys, cost=0)
    elif method == "Upsert":
        result = OmitZeroDict(upsert_count=response.upsert_cnt, cost=0, ids=keys)
    else:
        result = list(keys) or OmitZeroDict(delete_count=response.delete_cnt, cost=0)
    return result, response.timestamp
