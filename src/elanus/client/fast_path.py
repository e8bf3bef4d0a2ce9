"""Makes the calls search, query, get, insert, upsert and delete without pymilvus's packing.

The first read or delete of each shape (all arguments but the vectors, the filter, its parameters, the keys and the
principal) runs through pymilvus, which validates it. Its request becomes a statement, with which later calls send only
their own values. Any call that is unknown here, or whose values look wrong, is left to pymilvus.

The module does no I/O, so both clients use it.
"""

from __future__ import annotations

import marshal
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import msgspec
from pymilvus.grpc_gen import common_pb2, milvus_pb2

from elanus.base.lru import LruCache
from elanus.client import results
from elanus.client.internals import SharedCaches
from elanus.client.routes import Outcome, Route, Statement
from elanus.client.rows import RowPacker
from elanus.client.string_keys import keys_filter
from elanus.client.vectors import search_inputs
from elanus.model.statements import STATEMENT_BYTES_MAX, Arguments

SHAPES_MAX: Final = 1024
SHAPE_BYTES_MAX: Final = 4096
PACKERS_MAX: Final = 1024
_OPTIONS: Final = frozenset(
    {
        *("consistency_level", "limit", "offset", "ignore_growing", "order_by_fields"),
        *("group_by_field", "group_size", "strict_group_size", "ranker", "highlighter"),
        "skip_rls",
    }
)
"""The keyword arguments that affect nothing but the request message."""
_ARGUMENT_FIELDS: Final = {
    "Search": ("dsl", "expr_template_values", "placeholder_group", "nq", "rls_principal"),
    "Query": ("expr", "expr_template_values", "rls_principal"),
    "Delete": ("expr", "expr_template_values", "rls_principal"),
}
"""The fields of each request that `Arguments` replace."""
_SENDS_PRINCIPAL: Final = "rls_principal" in milvus_pb2.QueryRequest.DESCRIPTOR.fields_by_name
_SCALARS: Final = frozenset((bool, int, float, str))
_INT64_END: Final = 1 << 63
_MARSHAL_VERSION: Final = 2
"""The last one whose output does not depend on the objects' identities."""
_encode: Final = msgspec.msgpack.Encoder().encode


@dataclass(slots=True)
class FastCall:
    """A call whose `request` is ready to send, or is empty because pymilvus has to show what it looks like.

    `decode` returns the result for a response, or None to leave it to pymilvus.
    """

    route: Route
    request: bytes
    timeout_s: float | None
    decode: Callable[[bytes], Any]
    learn: Callable[[Any], None] | None = None
    outcome: Outcome = None
    is_learning: bool = False
    reply: bytes | None = None
    """The response to pymilvus's own request, while `is_learning`."""

    def result_like_later_calls(self, inherited_result: Any) -> Any:
        """Return the result of a shape's first call in the types that its later calls return."""
        result = None if self.reply is None else self.decode(self.reply)
        return inherited_result if result is None else result


HANDED_OVER: Final[ContextVar[FastCall | None]] = ContextVar("handed_over", default=None)
"""The fast call for which an inherited method is running.

When that method makes its first attempt, the stub returns the fast call's outcome instead of sending. So pymilvus
handles every error, retry and unusual result, and the server runs no request twice.
"""


def _checked_templates(values: Any) -> Any:
    """Return `filter_params` if they are scalars, or lists of one type, that pymilvus would send as they are."""
    for name, value in values.items():
        items = value if type(value) is list else (value,)
        (kind,) = set(map(type, items))
        is_too_large = kind is int and (min(items) < -_INT64_END or max(items) >= _INT64_END)
        if type(name) is not str or kind not in _SCALARS or is_too_large:
            raise TypeError("not a plain template value")
    return values


class FastPath:
    """The fast calls in one database. Thread-safe.

    The public methods have the signatures of `MilvusClient`'s. They return None, or raise MilvusException or one of
    `vectors.BAD_VALUE`, for a call that is left to pymilvus.
    """

    def __init__(self, caches: SharedCaches, route_of: Callable[[str], Route]) -> None:
        self._caches = caches
        self._routes = {method: route_of(method) for method in (*_ARGUMENT_FIELDS, "Insert", "Upsert")}
        self._statements: LruCache[bytes, Statement] = LruCache(SHAPES_MAX)
        self._packers: LruCache[tuple[str, str], RowPacker] = LruCache(PACKERS_MAX)

    def search(
        self,
        collection_name: str,
        data: Any = None,
        filter: str = "",
        limit: Any = 10,
        output_fields: Any = None,
        search_params: Any = None,
        timeout: float | None = None,
        partition_names: Any = None,
        anns_field: Any = None,
        **options: Any,
    ) -> FastCall | None:
        """Plan a search."""
        if not results.HITS_ARE_DICTS:
            return None
        shape = ("search", collection_name, limit, output_fields, search_params, partition_names, anns_field, options)
        return self._call("Search", shape, filter, timeout, results.search_result, search_inputs(data))

    def query(
        self,
        collection_name: str,
        filter: str = "",
        output_fields: Any = None,
        timeout: float | None = None,
        ids: Any = None,
        partition_names: Any = None,
        **options: Any,
    ) -> FastCall | None:
        """Plan a query."""
        if ids is not None:
            if filter != "" or ids == "":
                return None
            filter = self._keys_filter(collection_name, ids)
        shape = ("query", collection_name, output_fields, partition_names, options)
        return self._call("Query", shape, filter, timeout, results.query_result)

    def get(
        self,
        collection_name: str,
        ids: Any,
        output_fields: Any = None,
        timeout: float | None = None,
        partition_names: Any = None,
        **options: Any,
    ) -> FastCall | None:
        """Plan a query by primary keys."""
        shape = ("get", collection_name, output_fields, partition_names, options)
        return self._call("Query", shape, self._keys_filter(collection_name, ids), timeout, results.query_result)

    def delete(
        self,
        collection_name: str,
        ids: Any = None,
        timeout: float | None = None,
        filter: str | None = None,
        partition_name: Any = None,
        **options: Any,
    ) -> FastCall | None:
        """Plan a delete."""
        if ids is not None:
            if filter or not set(map(type, ids if type(ids) is list else (ids,))) <= {int, str}:
                return None
            filter = self._keys_filter(collection_name, ids)
        if not filter:
            return None
        shape = ("delete", collection_name, partition_name, options)
        return self._call("Delete", shape, filter, timeout, partial(self._written, "Delete", collection_name))

    def insert(
        self, collection_name: str, data: Any, timeout: float | None = None, partition_name: str | None = ""
    ) -> FastCall | None:
        """Plan an insert."""
        return self._write("Insert", collection_name, data, timeout, partition_name)

    def upsert(
        self, collection_name: str, data: Any, timeout: float | None = None, partition_name: str | None = ""
    ) -> FastCall | None:
        """Plan an upsert."""
        return self._write("Upsert", collection_name, data, timeout, partition_name)

    def _write(
        self, method: str, collection: str, data: Any, timeout: float | None, partition: str | None
    ) -> FastCall | None:
        schema = self._caches.schema(collection)
        if schema is None or type(data) not in (list, dict):
            return None
        packer = self._packers.peek((method, collection))
        if packer is None or packer.schema is not schema:
            packer = self._packers.put(
                (method, collection), RowPacker(collection, schema, is_upsert=method == "Upsert")
            )
        request = packer.pack([data] if type(data) is dict else data, partition or "")
        return FastCall(self._routes[method], request, timeout, partial(self._written, method, collection))

    def _written(self, method: str, collection: str, reply: bytes) -> Any:
        decoded = results.write_result(method, reply)
        if decoded is None:
            return None
        self._caches.remember_write(collection, decoded[1])
        return decoded[0]

    def _call(
        self,
        method: str,
        shape: tuple[Any, ...],
        filter: str,
        timeout: float | None,
        decode: Callable[[bytes], Any],
        inputs: tuple[Any, ...] = (),
    ) -> FastCall | None:
        """Return a call of the shape's statement, or one that learns it.

        A shape has the collection second, and the other keyword arguments last. Raises ValueError if it is unusual.
        """
        options = shape[-1]
        templates = _checked_templates(options.pop("filter_params")) if "filter_params" in options else {}
        has_principal = _SENDS_PRINCIPAL and type(options.get("rls_principal")) is str
        principal = options.pop("rls_principal") if has_principal else ""
        key = marshal.dumps(shape, _MARSHAL_VERSION)
        statement = self._statements.peek(key)
        if statement is None:
            if len(key) > SHAPE_BYTES_MAX or not options.keys() <= _OPTIONS:
                return None
            return FastCall(self._routes[method], b"", timeout, decode, partial(self._learn, key, method), None, True)
        if type(filter) is not str:
            return None
        timestamp = statement.timestamp
        if timestamp is None:
            timestamp = self._caches.last_write(shape[1]) or 1  # as in pymilvus
        timeout_s = None if timeout is None else float(timeout)
        arguments = Arguments(filter, timestamp, timeout_s, templates, principal, *inputs)
        return FastCall(statement, _encode(arguments), timeout, decode)

    def _learn(self, key: bytes, method: str, request: Any) -> None:
        fields = {field.name: value for field, value in request.ListFields()}
        shape = type(request)(**{name: fields[name] for name in fields.keys() - _ARGUMENT_FIELDS[method]})
        is_session = fields.get("use_default_consistency") or request.consistency_level == common_pb2.Session
        if shape.ByteSize() <= STATEMENT_BYTES_MAX:
            timestamp = None if is_session else fields.get("guarantee_timestamp", 0)
            self._statements.put(key, Statement(self._routes[method], shape.SerializeToString(), timestamp))

    def _keys_filter(self, collection: str, ids: Any) -> str:
        """Return the filter for these keys. Raises one of BAD_VALUE if there are none, or no schema is cached."""
        schema = self._caches.schema(collection)
        if type(ids) not in (list, int, str):
            raise TypeError("not keys")
        if schema is None or ids == []:
            raise LookupError(collection)
        return keys_filter(schema, ids if type(ids) is list else [ids])
