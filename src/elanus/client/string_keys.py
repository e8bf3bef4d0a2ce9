"""Makes every string key work in `get`, `delete` and iterators, where pymilvus puts keys into filters unescaped."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final

from pymilvus import DataType, MilvusClient
from pymilvus.milvus_client import milvus_client

from elanus.client.internals import require_names

_ESCAPES: Final = str.maketrans({"\\": "\\\\", "'": "\\'", "\n": "\\n", "\r": "\\r"})
_PLACEHOLDER: Final = "elanus-cursor"
_ENCODED: Final = "elanus-key:"
"""Precedes a key in JSON in a checkpoint file."""
_Inherited: Any = milvus_client.QueryIterator

require_names(MilvusClient, "_pack_pks_expr")
require_names(
    _Inherited,
    *(f"_QueryIterator__{name}" for name in ("set_up_expr", "setup_next_expr", "save_pk_cursor", "set_up_ts_cp")),
)


def quote(key: object) -> str:
    """Return a string key as a literal of the filter language. Other values are written as pymilvus writes them."""
    text = key.translate(_ESCAPES) if isinstance(key, str) else str(key)
    return f"'{text}'"


def keys_filter(schema: Mapping[str, Any], keys: Sequence[Any]) -> str:
    """Return the filter for a list of primary keys."""
    primary = next(field for field in schema["fields"] if field.get("is_primary"))
    literal = quote if primary["type"] == DataType.VARCHAR else str
    return f"{primary['name']} in [{','.join(map(literal, keys))}]"


class KeyFilters:
    """Precedes pymilvus's client among a client's bases."""

    def _pack_pks_expr(self, schema_dict: Mapping[str, Any], pks: Sequence[Any]) -> str:
        return keys_filter(schema_dict, pks)


class KeyIterator(_Inherited):
    """pymilvus's query iterator, with its cursor escaped in filters and in checkpoint files."""

    _next_id: Any

    def _QueryIterator__set_up_expr(self, expr: str | None) -> None:
        super()._QueryIterator__set_up_expr(expr or "")  # For None, pymilvus leaves out the empty key.

    def _QueryIterator__setup_next_expr(self) -> Any:
        inherited, key = super()._QueryIterator__setup_next_expr, self._next_id
        if not isinstance(key, str) or (key.isprintable() and '"' not in key and "\\" not in key):
            return inherited()
        # pymilvus writes a placeholder unchanged, before or after the user's filter, which must not contain it.
        placeholder = _PLACEHOLDER
        while placeholder in self._with_cursor(None, inherited):
            placeholder += "-"
        filter_ = self._with_cursor(placeholder, inherited)
        return filter_.replace(f'"{placeholder}"', quote(key))

    def _QueryIterator__save_pk_cursor(self) -> None:
        key = self._next_id
        if isinstance(key, str) and not _survives_checkpoint(key):
            key = _ENCODED + json.dumps(key)
        self._with_cursor(key, super()._QueryIterator__save_pk_cursor)

    def _QueryIterator__set_up_ts_cp(self) -> None:
        super()._QueryIterator__set_up_ts_cp()
        if isinstance(self._next_id, str) and self._next_id.startswith(_ENCODED):
            self._next_id = json.loads(self._next_id.removeprefix(_ENCODED))

    def _with_cursor(self, cursor: Any, call: Callable[[], Any]) -> Any:
        key, self._next_id = self._next_id, cursor
        try:
            return call()
        finally:
            self._next_id = key


def _survives_checkpoint(key: str) -> bool:
    """Return whether pymilvus reads the key back. It writes a line in the locale's encoding, and strips it."""
    return key.isascii() and key.isprintable() and key == key.strip() and not key.startswith(("{", _ENCODED))


def _with_key_iterator(method: Any) -> Any:
    """Return a copy of pymilvus's method in which the name `QueryIterator` stands for `KeyIterator`.

    The iterator's constructor already uses a cursor, for an offset or a checkpoint, so its class cannot be changed
    afterwards. Patching pymilvus's module would change the process's other clients too.
    """
    if "QueryIterator" not in method.__code__.co_names:
        raise AttributeError("query_iterator does not create a QueryIterator")
    names = method.__globals__ | {"QueryIterator": KeyIterator}
    copy = FunctionType(method.__code__, names, None, method.__defaults__, method.__closure__)
    copy.__kwdefaults__, copy.__annotations__ = method.__kwdefaults__, method.__annotations__
    return copy


class KeyIterators(KeyFilters):
    """Like `KeyFilters`, for the synchronous client, which has iterators."""

    if not TYPE_CHECKING:
        query_iterator = _with_key_iterator(MilvusClient.query_iterator)
