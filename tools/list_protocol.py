"""Lists what the processes of a cluster send to each other and store for each other, and compares two such lists.

At a release, `python tools/list_protocol.py > tests/released/protocols/VERSION.json` records it, and
`tests/test_released_protocol.py` then checks that the next release can run together with it.

A type is a string, or a list of its kind and its parts. Structs are listed once, by name, as
{field: [type, is required]}. They are compared by structure, since class names are neither sent nor stored.
"""

from __future__ import annotations

import dataclasses
import enum
import inspect
import json
import types
import typing
from collections.abc import Iterator
from typing import Any

import msgspec
import numpy as np

from elanus.meta import records
from elanus.nodes.protocols import contracts
from elanus.nodes.protocols.codec import expand_alias

PROTOCOLS = ("Coordinator", "Streaming", "Query", "Data", "ProxyCache", "Process")
OPAQUE = ("Column", "Batch")

Listing = dict[str, dict[str, Any]]


def listing() -> Listing:
    """Return the `roots`, which are the calls' arguments and results and the stored records, and their `structs`."""
    roots: dict[str, Any] = {}
    structs: dict[str, Any] = {}
    for protocol in PROTOCOLS:
        for name, function in inspect.getmembers_static(getattr(contracts, protocol), inspect.iscoroutinefunction):
            hints, call = typing.get_type_hints(function), f"{protocol}.{name}"
            roots[f"result of {call}"] = _describe(hints.pop("return"), structs)
            parameters = inspect.signature(function).parameters
            fields = [(one, kind, parameters[one].default is inspect.Parameter.empty) for one, kind in hints.items()]
            roots[f"call {call}"] = _struct(call, fields, structs)
    for kind, name in records._KINDS.items():
        roots[f"record {name}"] = _describe(kind, structs)
    return {"roots": roots, "structs": structs}


def _describe(kind: Any, structs: dict[str, Any]) -> Any:
    kind = expand_alias(kind)
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if np.ndarray in (kind, origin):
        return "array"
    parts = [_describe(one, structs) for one in arguments if one not in (type(None), ...)]
    if origin is types.UnionType:
        inner = parts[0] if len(parts) == 1 else ["union", *parts]
        return ["optional", inner] if len(parts) < len(arguments) else inner
    if origin is not None:
        return ["map" if origin is dict else "tuple" if origin is tuple and ... not in arguments else "list", *parts]
    if not isinstance(kind, type) or kind.__name__ in OPAQUE:
        return getattr(kind, "__name__", str(kind))
    if issubclass(kind, enum.Enum):
        return ["enum", *sorted(str(member.value) for member in kind)]
    name = f"{kind.__module__}.{kind.__name__}"
    if issubclass(kind, msgspec.Struct):
        return _struct(
            name, [(one.encode_name, one.type, one.required) for one in msgspec.structs.fields(kind)], structs
        )
    if dataclasses.is_dataclass(kind):
        hints, missing = typing.get_type_hints(kind), dataclasses.MISSING
        fields = [
            (one.name, hints[one.name], one.default is one.default_factory is missing)
            for one in dataclasses.fields(kind)
        ]
        return _struct(name, fields, structs)
    if issubclass(kind, tuple):
        return ["tuple", *(_describe(one, structs) for one in typing.get_type_hints(kind).values())]
    return kind.__name__


def _struct(name: str, fields: list[tuple[str, Any, bool]], structs: dict[str, Any]) -> list[str]:
    if name not in structs:
        structs[name] = {}  # A struct may contain itself.
        structs[name].update({field: [_describe(kind, structs), required] for field, kind, required in fields})
    return ["struct", name]


def breaks(old: Listing, new: Listing) -> list[str]:
    """Return the changes that one of the two releases would misread or reject."""
    seen: set[tuple[str, str]] = set()

    def compare(before: Any, after: Any, where: str) -> Iterator[str]:
        same_kind = isinstance(before, list) and isinstance(after, list) and before[0] == after[0]
        if not same_kind or before[0] == "enum" or len(before) != len(after):
            if before != after:
                yield f"{where}: {before} became {after}"
        elif before[0] != "struct":
            for one, other in zip(before[1:], after[1:], strict=True):
                yield from compare(one, other, where)
        elif (before[1], after[1]) not in seen:
            seen.add((before[1], after[1]))
            were, are = old["structs"][before[1]], new["structs"][after[1]]
            for field in sorted(were.keys() | are.keys()):
                if field not in are:
                    yield f"{after[1]}.{field} is gone"
                elif field in were and were[field][1] == are[field][1]:
                    yield from compare(were[field][0], are[field][0], f"{after[1]}.{field}")
                elif are[field][1]:
                    yield f"{after[1]}.{field} needs a default"
                elif field in were:
                    yield f"{after[1]}.{field} has got a default, so it may be omitted where it is required"

    found = [f"{root} is gone" for root in old["roots"] if root not in new["roots"]]
    for root in sorted(old["roots"].keys() & new["roots"].keys()):
        found += compare(old["roots"][root], new["roots"][root], root)
    return found


if __name__ == "__main__":
    sections = [
        f'"{section}": {{\n'
        + ",\n".join(f"{json.dumps(name)}: {json.dumps(found[name])}" for name in sorted(found))
        + "\n}"
        for section, found in listing().items()
    ]
    print("{\n" + ",\n".join(sections) + "\n}")
