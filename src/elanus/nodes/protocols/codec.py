"""Serializes every value that crosses an RPC boundary, preserving its exact type.

The annotations in `contracts` are the schema. For each type, a pair of functions is built once that converts its
structure (not its rows) to and from a MessagePack tree. Values that MessagePack handles natively, such as structs of
plain values, are only type-checked. NumPy arrays travel as raw memory and Arrow columns as IPC streams; both are read
in place on arrival and are read-only. Structs are maps keyed by field name. A missing field takes its default, so
fields can be added. Most fields at their default are omitted, so a default must never change. A union sends its
member's index.

A caller of a read marks its call to say that it accepts a few strings as a list, which costs far less than an IPC
stream. Release 0.2.0 neither sends nor heeds that mark.

Encoding is strict: a value that does not match its annotation raises `InvariantError` at the sender. Running roles
behind `through_codec` therefore exposes anything that works only because caller and callee share memory: a NumPy
integer, a list in place of a tuple, a live object, or a mutated argument.

An error is sent as its class names, most specific first, and its message. The receiver rebuilds the first class that it
knows, without calling its constructor.
"""

from __future__ import annotations

import dataclasses
import inspect
import types
import typing
from collections.abc import Callable, Sequence
from enum import Enum
from functools import cache, partial, reduce
from operator import attrgetter, or_
from typing import Any, Final, NamedTuple, cast

import msgspec
import numpy as np
import pyarrow as pa

from elanus.base.errors import ElanusError, InvariantError
from elanus.model.columns import BINARY, IPC_OPTIONS, STRING, Batch, Column, FewStrings
from elanus.nodes.protocols.call_traits import Traits, traits_of

_ARROW_CODE: Final = 1
_STRING_LIST_CODE: Final = 100
_BINARY_LIST_CODE: Final = 101
_ACCEPTS_LISTS: Final = "+lists"
"""The first key of a marked call. No parameter can have this name."""
_ENCODED_MARK: Final = msgspec.msgpack.encode(_ACCEPTS_LISTS)
_TEXTS: Final = frozenset((str, bytes))
_ANY_KINDS: Final = frozenset((type(None), bool, int, float, str, bytes))
_COMBINATIONS_MAX: Final = 1024
_DTYPES: Final = ("?", "<i1", "<i2", "<i4", "<i8", "<u1", "<u2", "<u4", "<u8", "<f2", "<f4", "<f8")
_DTYPE_CODES: Final = {np.dtype(name): code for code, name in enumerate(_DTYPES, start=2)}
_CODE_DTYPES: Final = {code: dtype for dtype, code in _DTYPE_CODES.items()}


class _Pair(NamedTuple):
    """Converts values of one type to and from a MessagePack tree. `pack` also validates.

    `is_plain`: MessagePack handles the values natively, so `pack` returns them unchanged. `is_leaf`: the only check
    needed is that the exact type is in `kinds`.
    """

    pack: Callable[[Any], Any]
    unpack: Callable[[Any], Any]
    kinds: frozenset[type] = frozenset()
    is_plain: bool = False
    is_leaf: bool = False


def encode(value: object) -> bytes:
    """Encode a value as its own class. Raises InvariantError if part of it cannot be serialized."""
    return encode_as(value, type(value))


def encode_as(value: object, kind: Any) -> bytes:
    """Encode a value whose annotation is `kind`."""
    return _encode_tree(_pair(kind).pack(value))


def decode[T](data: bytes | memoryview, kind: type[T]) -> T:
    """Decode the result of `encode`. Arrays are views of `data`, which must not change."""
    return cast("T", decode_as(data, kind))


def decode_as(data: bytes | memoryview, kind: Any) -> Any:
    """Decode the result of `encode_as`."""
    return _pair(kind).unpack(msgspec.msgpack.decode(data, ext_hook=_from_extension))


def _refuse(value: object, expected: object) -> InvariantError:
    return InvariantError(f"{type(value).__name__} cannot cross an RPC boundary as {expected}: {str(value)[:80]}")


# --- arrays ---------------------------------------------------------------------------------------------------------
def _pack_array(array: Any) -> Any:
    code = _DTYPE_CODES.get(array.dtype) if isinstance(array, np.ndarray) else None
    if code is None:
        if isinstance(array, np.ndarray) and array.dtype == object and _TEXTS.issuperset(map(type, array)):
            return [None, array.tolist()]
        raise _refuse(array, "an array of numbers")
    return [array.shape, msgspec.msgpack.Ext(code, np.ascontiguousarray(array).data)]


def _unpack_array(tree: Any) -> Any:
    shape, flat = tree
    if shape is None:  # an object array of str or bytes
        listed = np.empty(len(flat), object)
        listed[:] = flat
        return listed
    array = flat.reshape(shape)
    if not array.flags.aligned:
        array = array.copy()
        array.flags.writeable = False
    return array


class _Strings:
    """The values of `FewStrings` in a tree, whose encoder chooses their form."""

    def __init__(self, items: list[bytes], kind: pa.DataType) -> None:
        self.items = items
        self.kind = kind

    def as_stream(self) -> msgspec.msgpack.Ext:
        return _pack_arrow(pa.array(self.items, self.kind))

    def as_list(self) -> msgspec.msgpack.Ext:
        code = _STRING_LIST_CODE if self.kind == STRING else _BINARY_LIST_CODE
        return msgspec.msgpack.Ext(code, msgspec.msgpack.encode(self.items))


_encode_tree: Final = msgspec.msgpack.Encoder(enc_hook=_Strings.as_stream).encode
_encode_with_lists: Final = msgspec.msgpack.Encoder(enc_hook=_Strings.as_list).encode


def _from_extension(code: int, data: memoryview) -> Any:
    if code == _ARROW_CODE:
        with pa.ipc.open_stream(pa.py_buffer(data)) as reader:
            return reader.read_next_batch().column(0)
    if code >= _STRING_LIST_CODE:
        return _Strings(msgspec.msgpack.decode(data), STRING if code == _STRING_LIST_CODE else BINARY)
    return np.frombuffer(data, _CODE_DTYPES[code])


def _pack_column(column: Any) -> Any:
    if not isinstance(column, Column):
        raise _refuse(column, "a Column")
    valid = None if column.valid is None else _pack_array(column.valid)
    if isinstance(column, FewStrings):
        return [_Strings(column.items, column.kind), valid]
    if isinstance(column.values, np.ndarray):
        return [_pack_array(column.values), valid]
    if not isinstance(column.values, pa.Array) or column.values.null_count:
        raise _refuse(column.values, "an Arrow array without nulls")
    return [_pack_arrow(column.values), valid]


def _pack_arrow(values: pa.Array) -> msgspec.msgpack.Ext:
    batch = pa.RecordBatch.from_arrays([values], names=["values"])
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, batch.schema, options=IPC_OPTIONS) as writer:
        writer.write_batch(batch)
    return msgspec.msgpack.Ext(_ARROW_CODE, memoryview(sink.getvalue()))


def _unpack_column(tree: Any) -> Column:
    values, valid = tree
    if valid is not None:
        valid = _unpack_array(valid)
    if isinstance(values, _Strings):
        return FewStrings(values.items, values.kind, valid)
    return Column(values if isinstance(values, pa.Array) else _unpack_array(values), valid)


def _pack_batch(batch: Any) -> Any:
    if not isinstance(batch, Batch):
        raise _refuse(batch, "a Batch")
    return [batch.row_count, {field_id: _pack_column(column) for field_id, column in batch.columns.items()}]


def _unpack_batch(tree: Any) -> Batch:
    return Batch(tree[0], {field_id: _unpack_column(column) for field_id, column in tree[1].items()})


# --- plain values ---------------------------------------------------------------------------------------------------
def _check_any(value: Any) -> Any:
    """Validate a value annotated as `Any`: plain values, possibly nested in lists and dicts."""
    kind = type(value)
    if kind is list:
        for one in value:
            _check_any(one)
    elif kind is dict:
        for one in value.values():
            _check_any(one)
    elif kind not in _ANY_KINDS:
        raise _refuse(value, "a plain value")
    return value


def _same(value: Any) -> Any:
    return value


def _leaf(kind: type, *also: type, unpack: Callable[[Any], Any] = _same) -> _Pair:
    """Return the pair for values that need only an exact type check."""
    kinds = frozenset((kind, *also))

    def pack(value: Any) -> Any:
        if type(value) not in kinds:
            raise _refuse(value, kind.__name__)
        return value

    return _Pair(pack, unpack, kinds, is_plain=True, is_leaf=True)


# --- structures -----------------------------------------------------------------------------------------------------
def _fields(kind: type, pairs: Sequence[tuple[str, _Pair]], defaults: Sequence[Any], *, is_plain: bool) -> _Pair:
    """Return the pair for a struct or dataclass, as a map by field name.

    `defaults` holds each field's default, or a sentinel if it has none.
    """
    names = tuple(name for name, _ in pairs)
    all_names = frozenset(names)
    inner = [(position, name, pair) for position, (name, pair) in enumerate(pairs) if not pair.is_leaf]
    unpacked = [(name, pair.unpack) for name, pair in pairs if pair.unpack is not _same]
    values_of = _values_getter(names)
    known: set[tuple[type, ...]] = set()
    """Combinations of field types that have passed validation; the fast path for common values."""

    def check(value: Any) -> tuple[Any, ...]:
        if type(value) is not kind:
            raise _refuse(value, kind.__name__)
        values = values_of(value)
        types_found = tuple(map(type, values))
        if types_found not in known:
            for one, (_, pair) in zip(values, pairs, strict=True):
                pair.pack(one)
            if len(known) < _COMBINATIONS_MAX:
                known.add(types_found)
        return values

    def pack_plain(value: Any) -> Any:
        values = check(value)
        for position, _, pair in inner:
            pair.pack(values[position])
        return value

    def pack(value: Any) -> Any:
        values = check(value)
        tree = {
            name: value for name, value, default in zip(names, values, defaults, strict=True) if value is not default
        }
        for position, name, pair in inner:
            if name in tree:
                tree[name] = pair.pack(values[position])
        return tree

    def unpack(tree: Any) -> Any:
        for name, unpack_one in unpacked:
            if name in tree:
                tree[name] = unpack_one(tree[name])
        if tree.keys() <= all_names:
            return kind(**tree)
        return kind(**{name: tree[name] for name in names if name in tree})

    return _Pair(pack_plain if is_plain else pack, unpack, frozenset((kind,)), is_plain=is_plain)


def _values_getter(names: tuple[str, ...]) -> Callable[[Any], tuple[Any, ...]]:
    if len(names) > 1:
        return attrgetter(*names)
    return lambda value: tuple(getattr(value, name) for name in names)


def _sequence(kind: type, make: Callable[[Any], Any], pairs: Sequence[_Pair]) -> _Pair:
    """Return the pair for a fixed-length tuple or named tuple."""

    def pack(value: Any) -> Any:
        items: Any = value
        if type(value) is not kind or len(items) != len(pairs):
            raise _refuse(value, kind.__name__)
        packed = [pair.pack(one) for pair, one in zip(pairs, items, strict=True)]
        return value if is_plain else packed

    def unpack(tree: Any) -> Any:
        return make([pair.unpack(one) for pair, one in zip(pairs, tree, strict=True)])

    is_plain = all(pair.is_plain for pair in pairs)
    return _Pair(pack, unpack, frozenset((kind,)), is_plain=is_plain)


def _repeated(kind: type, every: _Pair) -> _Pair:
    """Return the pair for a homogeneous list or tuple."""

    def pack(value: Any) -> Any:
        if type(value) is not kind:
            raise _refuse(value, kind.__name__)
        items: Any = value
        if every.is_leaf and every.kinds.issuperset(map(type, items)):
            return value
        packed = [every.pack(one) for one in items]
        return value if every.is_plain else packed

    unpack = kind if every.unpack is _same else lambda tree: kind([every.unpack(one) for one in tree])
    return _Pair(pack, unpack, frozenset((kind,)), is_plain=every.is_plain)


def _mapping(key: _Pair, item: _Pair) -> _Pair:
    is_plain = key.is_plain and item.is_plain

    def pack(value: Any) -> Any:
        if type(value) is not dict:
            raise _refuse(value, "dict")
        if not value:
            return value
        packed = {key.pack(name): item.pack(one) for name, one in value.items()}
        return value if is_plain else packed

    def unpack(tree: Any) -> Any:
        return {key.unpack(name): item.unpack(one) for name, one in tree.items()}

    is_same = key.unpack is _same and item.unpack is _same
    return _Pair(pack, _same if is_same else unpack, frozenset((dict,)), is_plain=is_plain)


def _optional(inner: _Pair) -> _Pair:
    return _Pair(
        lambda value: None if value is None else inner.pack(value),
        _same if inner.unpack is _same else lambda tree: None if tree is None else inner.unpack(tree),
        inner.kinds | {type(None)},
        is_plain=inner.is_plain,
        is_leaf=inner.is_leaf,
    )


def _union(kinds: Sequence[type]) -> _Pair:
    pairs = [_pair(kind) for kind in kinds]
    numbers = {kind: number for number, kind in enumerate(kinds)}

    def pack(value: Any) -> Any:
        number = numbers.get(ElanusError if isinstance(value, ElanusError) else type(value))
        if number is None:
            raise _refuse(value, " or ".join(kind.__name__ for kind in kinds))
        return [number, pairs[number].pack(value)]

    return _Pair(pack, lambda tree: pairs[tree[0]].unpack(tree[1]), frozenset(kinds))


_LEAVES: Final[dict[Any, _Pair]] = {
    Any: _Pair(_check_any, _same, is_plain=True),
    type(None): _leaf(type(None)),
    bool: _leaf(bool),
    int: _leaf(int),
    float: _leaf(float, int),
    str: _leaf(str),
    bytes: _leaf(bytes),
    np.ndarray: _Pair(_pack_array, _unpack_array),
    Column: _Pair(_pack_column, _unpack_column),
    Batch: _Pair(_pack_batch, _unpack_batch),
}


@cache
def _pair(kind: Any) -> _Pair:
    """Return the cached pair for an annotation."""
    made = _made_pair(kind)
    if made.is_plain and isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        # Natively supported structs are converted from the tree in one call.
        return made._replace(unpack=partial(msgspec.convert, type=kind))
    return made


def _made_pair(kind: Any) -> _Pair:
    kind = expand_alias(kind)
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin is np.ndarray:
        return _LEAVES[np.ndarray]
    if kind in _LEAVES:
        return _LEAVES[kind]
    if origin is types.UnionType:
        members = [one for one in arguments if one is not type(None)]
        inner = _pair(members[0]) if len(members) == 1 else _union(members)
        return _optional(inner) if len(members) < len(arguments) else inner
    if origin in (tuple, list):
        if origin is list or arguments[1:] == (...,):
            return _repeated(origin, _pair(arguments[0]))
        return _sequence(tuple, tuple, [_pair(one) for one in arguments])
    if origin is dict:
        return _mapping(_pair(arguments[0]), _pair(arguments[1]))
    return _class_pair(kind)


def expand_alias(kind: Any) -> Any:
    """Return the annotation that a `type` statement names, also in a union's members.

    Nested unions are flattened, so that an alias does not change the index that a member is sent with.
    """
    origin = typing.get_origin(kind)
    if isinstance(kind, typing.TypeAliasType):
        return expand_alias(kind.__value__)
    if isinstance(origin, typing.TypeAliasType):
        return expand_alias(origin.__value__[typing.get_args(kind)])
    if origin is types.UnionType:
        return reduce(or_, map(expand_alias, typing.get_args(kind)))
    return kind


def _class_pair(kind: Any) -> _Pair:
    if not isinstance(kind, type):
        raise InvariantError(f"no codec for {kind}")
    if issubclass(kind, Enum):
        return _leaf(kind, unpack=kind)
    if issubclass(kind, ElanusError):
        return _Pair(encode_error, decode_error)
    if issubclass(kind, msgspec.Struct):
        pairs = [(field.name, _pair(field.type)) for field in msgspec.structs.fields(kind)]
        is_plain = _is_map_of_fields(kind) and all(pair.is_plain for _, pair in pairs)
        return _fields(kind, pairs, [field.default for field in msgspec.structs.fields(kind)], is_plain=is_plain)
    hints = typing.get_type_hints(kind)
    if dataclasses.is_dataclass(kind):
        pairs = [(field.name, _pair(hints[field.name])) for field in dataclasses.fields(kind)]
        return _fields(kind, pairs, [field.default for field in dataclasses.fields(kind)], is_plain=False)
    names = getattr(kind, "_fields", None)
    if issubclass(kind, tuple) and names is not None:
        return _sequence(kind, lambda values: kind(*values), [_pair(hints[name]) for name in names])
    raise InvariantError(f"no codec for {kind.__name__}")


def _is_map_of_fields(kind: type[msgspec.Struct]) -> bool:
    """Return whether msgspec encodes the struct as a map by field name, possibly omitting defaults."""
    config = kind.__struct_config__
    renamed = any(field.encode_name != field.name for field in msgspec.structs.fields(kind))
    return not (renamed or config.tag is not None or config.array_like)


# --- errors ---------------------------------------------------------------------------------------------------------
def encode_error(error: ElanusError) -> bytes:
    """Encode an error as its class names, from its own up to ElanusError, and its message."""
    names = [kind.__name__ for kind in type(error).__mro__ if issubclass(kind, ElanusError)]
    return msgspec.msgpack.encode((names, error.message))


def decode_error(data: bytes) -> ElanusError:
    """Rebuild an error as the most specific of its classes that this process knows."""
    names, message = msgspec.msgpack.decode(data, type=tuple[list[str], str])
    known = error_classes()
    return next(known[name] for name in names if name in known).with_message(message)


def error_classes() -> dict[str, type[ElanusError]]:
    """Return every imported error class by name. Raises InvariantError if two share a name."""
    found: dict[str, type[ElanusError]] = {}
    waiting: list[type[ElanusError]] = [ElanusError]
    while waiting:
        kind = waiting.pop()
        if found.setdefault(kind.__name__, kind) is not kind:
            raise InvariantError(f"two error classes are called {kind.__name__}")
        waiting.extend(kind.__subclasses__())
    return found


# --- roles ----------------------------------------------------------------------------------------------------------
class RoleCall(NamedTuple):
    """The codec for one protocol method's arguments and result."""

    name: str
    signature: inspect.Signature
    parameters: dict[str, _Pair]
    result: _Pair
    traits: Traits

    def encode_call(self, positional: Sequence[Any], named: dict[str, Any]) -> bytes:
        pairs = self.parameters
        if self.traits.is_raw:
            return cast("bytes", positional[0] if positional else named["data"])
        if named or len(positional) != len(pairs):
            bound: dict[str, Any] = self.signature.bind(None, *positional, **named).arguments
        else:
            bound = dict(zip(pairs, positional, strict=True))
        tree: dict[str, Any] = {_ACCEPTS_LISTS: True} if self.traits.spills else {}
        for name, pair in pairs.items():
            if name in bound:
                tree[name] = pair.pack(bound[name])
        return _encode_tree(tree)

    def decode_call(self, data: bytes | memoryview) -> dict[str, Any]:
        """Decode arguments as keywords, ignoring unknown ones."""
        if self.traits.is_raw:
            return {"data": bytes(data)}
        tree = msgspec.msgpack.decode(data, ext_hook=_from_extension)
        return {name: pair.unpack(tree[name]) for name, pair in self.parameters.items() if name in tree}

    def encode_result(self, value: Any, call: bytes | memoryview = b"") -> bytes:
        """Encode the result of the encoded `call`, in a form that its sender accepts."""
        if self.traits.is_raw:
            return cast("bytes", value)
        tree = self.result.pack(value)
        if call[1 : 1 + len(_ENCODED_MARK)] == _ENCODED_MARK:  # after the one byte of a small map's header
            return _encode_with_lists(tree)
        return _encode_tree(tree)

    def decode_result(self, data: bytes | memoryview) -> Any:
        if self.traits.is_raw:
            return bytes(data)
        return self.result.unpack(msgspec.msgpack.decode(data, ext_hook=_from_extension))


@cache
def methods(protocol: type) -> dict[str, RoleCall]:
    """Return the codecs of a protocol's methods, by name."""
    found = {}
    for name, function in inspect.getmembers_static(protocol, inspect.iscoroutinefunction):
        hints = typing.get_type_hints(function)
        result = _pair(hints.pop("return"))
        pairs = {parameter: _pair(kind) for parameter, kind in hints.items()}
        found[name] = RoleCall(name, inspect.signature(function), pairs, result, traits_of(function))
    return found


class _CodecWrapper:
    """Wraps a role in the codec, exposing exactly the protocol's methods."""

    def __init__(self, role: Any, protocol: type) -> None:
        for name, method in methods(protocol).items():
            setattr(self, name, _carried(getattr(role, name), method))


def _carried(call: Callable[..., Any], method: RoleCall) -> Callable[..., Any]:
    async def carry(*positional: Any, **named: Any) -> Any:
        data = method.encode_call(positional, named)
        arguments = method.decode_call(data)
        try:
            result = await call(**arguments)
        except ElanusError as error:
            raise decode_error(encode_error(error)) from error
        return method.decode_result(method.encode_result(result, data))

    return carry


def through_codec[T](role: object, protocol: type[T]) -> T:
    """Wrap a role as if it were remote: every argument, result and error is encoded and decoded."""
    return cast("T", _CodecWrapper(role, protocol))
