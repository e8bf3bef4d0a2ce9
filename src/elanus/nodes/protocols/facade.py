"""Composes a role of services without hand-written forwarding methods."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence

from elanus.base.compat import MemberAlias
from elanus.base.errors import check


def attach_calls(
    role: object, protocol: type, services: Sequence[object], functions: Mapping[str, object] | None = None
) -> None:
    """Give `role` each call of `protocol`, bound to the service whose class defines it, or from `functions`.

    Raises InvariantError unless each call is defined exactly once."""
    members = [(service, _list_members(type(service))) for service in services]
    for name, _ in inspect.getmembers(protocol, inspect.iscoroutinefunction):
        defining = [getattr(service, name) for service, names in members if name in names]
        defining += [functions[name]] if functions and name in functions else []
        check(len(defining) == 1, f"{len(defining)} services define {protocol.__name__}.{name}")
        setattr(role, name, defining[0])


def _list_members(service: type) -> set[str]:
    members: dict[str, object] = {}
    for base in reversed(service.__mro__):
        members.update(vars(base))
    return {name for name, member in members.items() if member is not None and not isinstance(member, MemberAlias)}
