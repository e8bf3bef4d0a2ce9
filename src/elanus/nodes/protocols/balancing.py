"""The calls by which operators, and nodes that want to leave, watch and steer the balancing of a cluster."""

from __future__ import annotations

from typing import Protocol

import msgspec

from elanus.nodes.protocols.call_traits import idempotent, reads


class NodeWork(msgspec.Struct, frozen=True, kw_only=True):
    """What a streaming, query or data node holds: the channels that it owns or follows, and its segments."""

    node_id: int
    role: str
    zone: str = ""
    is_draining: bool = False
    owned_channels: int = 0
    followed_channels: int = 0
    segments: int = 0

    @property
    def is_empty(self) -> bool:
        """Whether the node can stop without a failover."""
        return not (self.owned_channels or self.followed_channels or self.segments)


class BalanceReport(msgspec.Struct, frozen=True, kw_only=True):
    """`handing_over`: the roles in which another node is now loading or replaying the work of a draining one."""

    is_suspended: bool
    nodes: tuple[NodeWork, ...]
    handing_over: tuple[str, ...] = ()


class BalanceControl(Protocol):
    """Served by the coordinator."""

    @reads
    async def balance_report(self) -> BalanceReport: ...

    @idempotent
    async def suspend_balancing(self, is_suspended: bool) -> None:
        """Forbid or allow moves that only even out the load. Work still leaves failed and draining nodes."""
        ...


class Draining(Protocol):
    """Served by streaming, query and data nodes."""

    @idempotent
    async def set_draining(self, is_draining: bool) -> None:
        """Have the node's work moved away although it keeps running, or take that back."""
        ...
