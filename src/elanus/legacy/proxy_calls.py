"""The proxy's services whose calls are now rows of `nodes.proxy.ddl.forwarding`."""

from __future__ import annotations

from functools import wraps
from typing import Any

from elanus.nodes.protocols.contracts import Coordinator, Frontend
from elanus.nodes.proxy.ddl.forwarding import FORWARDED, forward


class ForwardedCalls:
    """Has each forwarded call as a method."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator

    async def describe_resource_group(self, request: Any) -> Any:
        return await self._coordinator.describe_resource_group(request)


def _method(name: str) -> Any:
    @wraps(getattr(Frontend, name))
    async def call(self: ForwardedCalls, *args: Any, **keywords: Any) -> Any:
        return await forward(self._coordinator, name)(*args, **keywords)

    return call


for _name in FORWARDED:
    setattr(ForwardedCalls, _name, _method(_name))
