"""Composes a role of services without hand-written forwarding methods."""

from __future__ import annotations

import inspect
from collections.abc import Sequence

from elanus.base.compat import MemberAlias
from elanus.base.errors import check


def bind_calls(role: object, protocol: type, services: Sequence[object]) -> None:
    """Give `role` each call of `protocol`, bound to the service whose class defines it.

    Raises InvariantError unless exactly one service defines each call."""
    for name, _ in inspect.getmembers(protocol, inspect.iscoroutinefunction):
        defining = [service for service in services if _defines(type(service), name)]
        check(len(defining) == 1, f"{len(defining)} services define {protocol.__name__}.{name}")
        setattr(role, name, getattr(defining[0], name))


def _defines(service: type, name: str) -> bool:
    member = inspect.getattr_static(service, name, None)
    return member is not None and not isinstance(member, MemberAlias)
