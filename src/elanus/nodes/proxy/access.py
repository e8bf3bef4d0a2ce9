"""The proxy's cached RBAC policy and its expiry.

Once a revocation has returned, no proxy honours the revoked privilege. The coordinator pushes each change to the
proxies before replying. An unreachable proxy may be partitioned, or paused and about to resume. So a proxy trusts its
policy only for `POLICY_TTL_S` after its last refresh, and the coordinator waits that long for proxies that do not
respond. With `outlives_refresh`, the operator has given up that guarantee for proxies that are unreachable.
"""

from __future__ import annotations

from math import isfinite
from typing import Final

from elanus.access.authorize import Authorizer
from elanus.access.policy import Policy
from elanus.base.errors import TRANSIENT_ACTIONS, Action, ElanusError, UnavailableError
from elanus.base.runtime.interfaces import Clock
from elanus.nodes.protocols.contracts import POLICY_TTL_S, Coordinator

REFRESH_S: Final = 2.0
"""Interval between policy refreshes."""


class PolicyCache:
    """Caches the newest known RBAC policy, prepared for authorization checks."""

    def __init__(
        self,
        clock: Clock,
        coordinator: Coordinator,
        unheard_s_max: float = POLICY_TTL_S,
        *,
        outlives_refresh: bool = False,
    ) -> None:
        self._clock = clock
        self.coordinator = coordinator
        self._stale_s_max = unheard_s_max
        self._policy = Policy()
        self._privileges = Authorizer(self._policy)
        self._refreshed_s = float("-inf")
        """When the last successful refresh was sent; later revocations may be unknown here."""
        self.outlives_refresh = outlives_refresh
        """Whether a policy that was fetched once stays in force while refreshes fail."""

    def take(self, policy: Policy) -> None:
        """Adopt this policy unless a newer one is already known."""
        if policy.version > self._policy.version:
            self._policy, self._privileges = policy, Authorizer(policy)

    def rights(self) -> Authorizer:
        """Return the current privileges. Raises UnavailableError if the cached policy has expired."""
        is_expired = self._clock.monotonic_s() - self._refreshed_s > self._stale_s_max
        if is_expired and not (self.outlives_refresh and isfinite(self._refreshed_s)):
            raise UnavailableError(
                f"this proxy has not heard from the coordinator for {self._stale_s_max:.0f} s and cannot "
                "check privileges: try again, or find out why the coordinator does not answer"
            )
        return self._privileges

    async def fetch(self, node_id: int) -> None:
        """Refresh the policy from the coordinator. `node_id` is this proxy's id."""
        requested_s = self._clock.monotonic_s()
        newer = await self.coordinator.lend_policy(node_id, self._policy.version)
        if newer is not None:
            self.take(newer)
        self._refreshed_s = requested_s

    async def refresh_forever(self, node_id: int) -> None:
        """Refresh the policy periodically, forever."""
        while True:
            try:
                await self.fetch(node_id)
            except ElanusError as error:
                if error.action not in TRANSIENT_ACTIONS | {Action.FENCED}:
                    raise
            await self._clock.sleep(REFRESH_S)
