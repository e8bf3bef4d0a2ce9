"""Composes a role of services without hand-written forwarding methods."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence

from elanus.base.errors import check


def attach_calls(
    role: object, protocol: type, services: Sequence[object], functions: Mapping[str, object] | None = None
) -> None:
    """Give `role` each call of `protocol`, bound to the service whose class defines it, or from `functions`.

    Raises InvariantError unless each call is defined exactly once."""
    for name, _ in inspect.getmembers(protocol, inspect.iscoroutinefunction):
        defining = [getattr(service, name) for service in services if hasattr(type(service), name)]
        defining += [functions[name]] if functions and name in functions else []
        check(len(defining) == 1, f"{len(defining)} services define {protocol.__name__}.{name}")
        setattr(role, name, defining[0])
