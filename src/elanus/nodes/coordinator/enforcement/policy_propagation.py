"""Which proxies go by which policy, and the wait for those that cannot be told of a new one.

Rule: a change that takes a right away is answered when nobody goes by an older policy any more. A proxy goes by what it
has for `UNHEARD_S_MAX` after it last asked and was answered (`nodes.proxy.access`). So whoever asks is noted before the
policy is read for it, and one that neither takes the new policy nor says that it knows it is waited out. Who asked an
earlier coordinator is not known here: its time, too, is over so long after the lead began.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Final

from elanus.access.policy import Policy
from elanus.base.errors import PASSING, ElanusError
from elanus.base.runtime.interfaces import Runtime
from elanus.nodes.cluster.membership import Peers
from elanus.nodes.protocols.contracts import UNHEARD_S_MAX, ProxyCache

PUSH_S_MAX: Final = 3.0
CLOCKS_APART_S: Final = 0.5
"""By how much two clocks may differ over such a time."""
LOOK_S: Final = 0.1


@dataclass(slots=True)
class _Holder:
    """A proxy: the newest policy that it is known to have, and when it last asked for one."""

    version: int
    asked_s: float


class PolicyHolders:
    """See the module's head. One for each lead."""

    def __init__(self, runtime: Runtime, peers: Peers, lasts_s: float = UNHEARD_S_MAX + CLOCKS_APART_S) -> None:
        self._runtime = runtime
        self._peers = peers
        self._lasts_s = lasts_s
        self._began_s = self._now_s()
        self._holders: dict[int, _Holder] = {}

    def asks(self, node_id: int, known_version: int) -> None:
        """The proxy has the policy of that version, and will have what it is told now if the answer arrives. To be
        called before the policy is read for it."""
        now_s = self._now_s()
        self._holders.setdefault(node_id, _Holder(0, now_s)).asked_s = now_s
        self._has(node_id, known_version)
        for other, holder in list(self._holders.items()):
            if self._end_s(holder) < now_s:
                del self._holders[other]

    def _has(self, node_id: int, version: int) -> None:
        known = self._holders.get(node_id)
        if known is not None:
            known.version = max(known.version, version)

    async def tell(self, policy: Policy) -> None:
        """Push a policy that was committed to every proxy."""
        await asyncio.gather(*(self._push(*one, policy) for one in list(self._peers.proxies.items())))

    async def wait_for(self, version: int) -> None:
        """Return when nobody goes by a policy older than that of this version, which is committed: whoever asks from
        now on hears of it, or nothing that would let them go by an older one for longer."""
        if not any(one.controls_access for one in self._peers.records.values()):
            return
        behind = [(one, self._end_s(one)) for one in self._holders.values()]
        while self._is_young() or any(holder.version < version and self._now_s() <= end_s for holder, end_s in behind):
            await self._runtime.clock.sleep(LOOK_S)

    async def _push(self, node_id: int, proxy: ProxyCache, policy: Policy) -> None:
        try:
            await self._runtime.tasks.timeout(PUSH_S_MAX, proxy.take_policy(policy))
        except TimeoutError:
            return
        except ElanusError as error:
            if error.action not in PASSING:
                raise
        else:
            self._has(node_id, policy.version)

    def _end_s(self, holder: _Holder) -> float:
        """When it goes by nothing any more, unless it asks again."""
        return holder.asked_s + self._lasts_s

    def _is_young(self) -> bool:
        """Whether somebody may still go by what an earlier coordinator said. Where coordinators are not even announced,
        all proxies end with theirs."""
        has_successors = any(one.role == "coordinator" for one in self._peers.records.values())
        return has_successors and self._now_s() <= self._began_s + self._lasts_s

    def _now_s(self) -> float:
        return self._runtime.clock.monotonic_s()
