"""Pushes RBAC policy changes to the proxies, and waits out those that are unreachable.

A revocation returns only after every proxy has the new policy or its cached copy has expired. A proxy trusts its copy
for `POLICY_TTL_S` after its last successful refresh (`nodes.proxy.access`). So each refresh is recorded before the
policy is read for it, and a proxy that neither accepts the push nor reports the new version is waited out. Refreshes
served by an earlier leader are unknown here; they expire the same interval after this leadership began.

Row policies and tags are propagated by the same rules, under a version of their own (`api.row_policies`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final

from elanus.access.policy import Policy
from elanus.base.errors import ElanusError, is_transient
from elanus.base.runtime.interfaces import Runtime
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.protocols.contracts import POLICY_TTL_S, ProxyCache

PUSH_S_MAX: Final = 3.0
CLOCKS_APART_S: Final = 0.5
"""Allowance for clock drift over one such interval."""
POLL_S: Final = 0.1

Push = Callable[[ProxyCache], Coroutine[Any, Any, None]]


@dataclass(slots=True)
class _Holder:
    """A proxy's newest known policy version and the time of its last refresh."""

    version: int
    refreshed_s: float


class PolicyPropagator:
    """Tracks which policy version each proxy has cached, for one period of leadership."""

    def __init__(self, runtime: Runtime, peers: Peers, lasts_s: float = POLICY_TTL_S + CLOCKS_APART_S) -> None:
        self._runtime = runtime
        self._peers = peers
        self._lasts_s = lasts_s
        self._began_s = self._now_s()
        self._proxies: dict[int, _Holder] = {}

    def record_refresh(self, node_id: int, known_version: int) -> None:
        """Record a refresh by a proxy that has `known_version`. Must be called before the policy is read for it."""
        now_s = self._now_s()
        self._proxies.setdefault(node_id, _Holder(0, now_s)).refreshed_s = now_s
        self._has(node_id, known_version)
        for other, holder in list(self._proxies.items()):
            if self._end_s(holder) < now_s:
                del self._proxies[other]

    def _has(self, node_id: int, version: int) -> None:
        known = self._proxies.get(node_id)
        if known is not None:
            known.version = max(known.version, version)

    async def push(self, policy: Policy) -> None:
        """Push a committed policy to every proxy."""
        await self.send(policy.version, lambda proxy: proxy.take_policy(policy))

    async def send(self, version: int, push: Push) -> None:
        """Bring every proxy to a committed version with the call `push`."""
        await asyncio.gather(*(self._push(*one, version, push) for one in list(self._peers.proxies.items())))

    async def wait_for(self, version: int) -> None:
        """Like `wait_for_leases`, for the RBAC policy, which proxies use only with access control."""
        records = self._peers.records.values()
        is_unknown = self._peers.is_cluster and not records
        if is_unknown or any(record.controls_access for record in records):
            await self.wait_for_leases(version)

    async def wait_for_leases(self, version: int) -> None:
        """Wait until no proxy uses a policy older than `version`.

        The version must be committed, so that no later refresh can extend the life of an older one.
        """
        behind = [(one, self._end_s(one)) for one in self._proxies.values()]
        while self._is_in_grace_period() or any(
            holder.version < version and self._now_s() <= end_s for holder, end_s in behind
        ):
            await self._runtime.clock.sleep(POLL_S)

    async def _push(self, node_id: int, proxy: ProxyCache, version: int, push: Push) -> None:
        try:
            await self._runtime.tasks.timeout(PUSH_S_MAX, push(proxy))
        except TimeoutError:
            return
        except ElanusError as error:
            if not is_transient(error):
                raise
        else:
            self._has(node_id, version)

    def _end_s(self, holder: _Holder) -> float:
        """Return when the proxy's cached policy expires unless it is refreshed."""
        return holder.refreshed_s + self._lasts_s

    def _is_in_grace_period(self) -> bool:
        """Return whether a proxy may still use a policy from an earlier leader.

        In a standalone server, the proxies end with their coordinator's process.
        """
        return self._peers.is_cluster and self._now_s() <= self._began_s + self._lasts_s

    def _now_s(self) -> float:
        return self._runtime.clock.monotonic_s()
