"""Builds the requests of search, query, get, insert, upsert and delete without pymilvus's packing.

The first read or delete of each shape (all arguments but the vectors, the filter and the keys) runs through pymilvus,
which validates it. Its request becomes a template, into which later calls splice their own values. Any call that is
unknown here, or whose values look wrong, is left to pymilvus.

The module does no I/O, so both clients use it.
"""

from __future__ import annotations

import marshal
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import pairwise
from math import inf
from typing import Any, Final

from pymilvus.grpc_gen import common_pb2

from elanus.base.lru import LruCache
from elanus.base.protobuf import chunk, integer
from elanus.client import results
from elanus.client.internals import SharedCaches, keys_filter
from elanus.client.routes import Outcome, Route
from elanus.client.rows import RowPacker
from elanus.client.vectors import placeholder_group

TEMPLATES_MAX: Final = 1024
SHAPE_BYTES_MAX: Final = 4096
PACKERS_MAX: Final = 1024
CACHED_FIELDS_MAX: Final = 256
_OPTIONS: Final = frozenset(
    {
        *("consistency_level", "filter_params", "limit", "offset", "ignore_growing", "order_by_fields"),
        *("group_by_field", "group_size", "strict_group_size", "ranker", "highlighter"),
    }
)
"""The keyword arguments that affect nothing but the request message."""
_VARIABLE_FIELDS: Final = {"Search": (5, 6, 11, 12), "Query": (4, 8), "Delete": (5,)}
"""By field number: the filter; a search's vectors; a read's guarantee timestamp; a search's number of queries."""
_MARSHAL_VERSION: Final = 2
"""The last one whose output does not depend on the objects' identities."""
_integer = lru_cache(maxsize=CACHED_FIELDS_MAX)(integer)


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


@dataclass(frozen=True, slots=True)
class _Template:
    """A request's bytes around its variable fields. `timestamp` is None if it is that of the client's last write."""

    parts: tuple[bytes, ...]
    timestamp: int | None


def _template_of(request: Any, numbers: tuple[int, ...]) -> _Template:
    parts = []
    for low, high in pairwise((0, *numbers, inf)):
        fixed = {field.name: value for field, value in request.ListFields() if low < field.number < high}
        parts.append(type(request)(**fixed).SerializeToString())
    is_session = getattr(request, "use_default_consistency", False) or request.consistency_level == common_pb2.Session
    return _Template(tuple(parts), None if is_session else getattr(request, "guarantee_timestamp", 0))


class FastPath:
    """The fast calls in one database. Thread-safe.

    The public methods have the signatures of `MilvusClient`'s. They return None, or raise MilvusException or one of
    `vectors.BAD_VALUE`, for a call that is left to pymilvus.
    """

    def __init__(self, caches: SharedCaches, route_of: Callable[[str], Route]) -> None:
        self._caches = caches
        self._routes = {method: route_of(method) for method in (*_VARIABLE_FIELDS, "Insert", "Upsert")}
        self._templates: LruCache[bytes, _Template] = LruCache(TEMPLATES_MAX)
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
        group = placeholder_group(data)
        shape = ("search", collection_name, limit, output_fields, search_params, partition_names, anns_field, options)
        call = FastCall(self._routes["Search"], b"", timeout, results.search_result)
        template = self._template(call, shape, options)
        if template is not None:
            before, _, between, _, after = template.parts
            text = chunk(5, filter.encode()) if filter != "" else b""
            timestamp = self._timestamp(11, template, collection_name)
            call.request = b"".join((before, text, group, between, timestamp, _integer(12, len(data)), after))
        return call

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
        return self._query(("query", collection_name, output_fields, partition_names, options), filter, timeout)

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
        filter = self._keys_filter(collection_name, ids)
        return self._query(("get", collection_name, output_fields, partition_names, options), filter, timeout)

    def _query(self, shape: tuple[Any, ...], filter: str, timeout: float | None) -> FastCall:
        call = FastCall(self._routes["Query"], b"", timeout, results.query_result)
        template = self._template(call, shape, shape[-1])
        if template is not None:
            before, between, after = template.parts
            text = chunk(4, filter.encode()) if filter != "" else b""
            call.request = b"".join((before, text, between, self._timestamp(8, template, shape[1]), after))
        return call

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
        call = FastCall(self._routes["Delete"], b"", timeout, partial(self._written, "Delete", collection_name))
        template = self._template(call, ("delete", collection_name, partition_name, options), options)
        if template is not None:
            call.request = chunk(5, filter.encode()).join(template.parts)
        return call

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

    def _template(self, call: FastCall, shape: tuple[Any, ...], options: dict[str, Any]) -> _Template | None:
        """Return the shape's template, or arrange for `call` to learn it. Raises ValueError if it cannot have one."""
        key = marshal.dumps(shape, _MARSHAL_VERSION)
        template = self._templates.peek(key)
        if template is None and len(key) <= SHAPE_BYTES_MAX and options.keys() <= _OPTIONS:
            call.learn, call.is_learning = partial(self._learn, key, call.route.method), True
        return template

    def _learn(self, key: bytes, method: str, request: Any) -> None:
        self._templates.put(key, _template_of(request, _VARIABLE_FIELDS[method]))

    def _timestamp(self, number: int, template: _Template, collection: str) -> bytes:
        """Return the `guarantee_timestamp` field. As in pymilvus, it is 1 if the client has not written."""
        timestamp = template.timestamp
        if timestamp is None:
            timestamp = self._caches.last_write(collection) or 1
        return _integer(number, timestamp) if timestamp else b""

    def _keys_filter(self, collection: str, ids: Any) -> str:
        """Return the filter for these keys. Raises one of BAD_VALUE if there are none, or no schema is cached."""
        schema = self._caches.schema(collection)
        if type(ids) not in (list, int, str):
            raise TypeError("not keys")
        if schema is None or ids == []:
            raise LookupError(collection)
        return keys_filter(schema, ids if type(ids) is list else [ids])
