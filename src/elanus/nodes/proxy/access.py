"""What a proxy knows of access control, and for how long it may go by it.

A right that was taken away is used at no proxy once whoever took it was told so. The coordinator pushes each change to
the proxies before it answers. One that it cannot reach may be cut off, or frozen and about to go on: so a proxy goes by
what it knows for `UNHEARD_S_MAX` after it last asked, and the coordinator waits that long for those who do not answer.
"""

from __future__ import annotations

from typing import Final

from elanus.access.authorize import Rights
from elanus.access.policy import Policy
from elanus.base.errors import PASSING, Action, ElanusError, UnavailableError
from elanus.base.runtime.interfaces import Clock
from elanus.nodes.protocols.contracts import UNHEARD_S_MAX, Coordinator

ASK_S: Final = 2.0
"""How often the coordinator is asked."""


class KnownAccess:
    """The newest policy that was heard of, ready to be asked."""

    def __init__(self, clock: Clock, coordinator: Coordinator, unheard_s_max: float = UNHEARD_S_MAX) -> None:
        self._clock = clock
        self.coordinator = coordinator
        self._unheard_s_max = unheard_s_max
        self._policy = Policy()
        self._rights = Rights(self._policy)
        self._asked_s = float("-inf")
        """When the question was sent that was answered last: what was taken away later may be unheard."""

    def take(self, policy: Policy) -> None:
        """Go by it from now on, unless a newer one is known."""
        if policy.version > self._policy.version:
            self._policy, self._rights = policy, Rights(policy)

    def rights(self) -> Rights:
        """Those of the newest policy. UnavailableError after too long a silence."""
        if self._clock.monotonic_s() - self._asked_s > self._unheard_s_max:
            raise UnavailableError(
                f"this proxy has not heard from the coordinator for {self._unheard_s_max:.0f} s and cannot tell who "
                "may do what: try again, or see why the coordinator does not answer"
            )
        return self._rights

    async def ask(self, node_id: int) -> None:
        """Hear from the coordinator whether there is a newer policy. `node_id`: the proxy's own."""
        asked_s = self._clock.monotonic_s()
        newer = await self.coordinator.lend_policy(node_id, self._policy.version)
        if newer is not None:
            self.take(newer)
        self._asked_s = asked_s

    async def ask_for_ever(self, node_id: int) -> None:
        """Go on hearing from it."""
        while True:
            try:
                await self.ask(node_id)
            except ElanusError as error:
                if error.action not in PASSING | {Action.FENCED}:
                    raise
            await self._clock.sleep(ASK_S)
