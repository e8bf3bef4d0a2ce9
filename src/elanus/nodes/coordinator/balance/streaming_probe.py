"""Probes which streaming nodes the coordinator can reach.

A node's lease proves only that it reaches the meta store. It may still be partitioned from the coordinator, in which
case it gets no timestamps, its channels accept no writes, and it cannot report this. So the coordinator pings each node
periodically. A node that is silent for `UNREACHED_S` gets no channels as long as other nodes respond.

That is sooner than its lease or an eviction (`nodes.cluster.fitness`), since its shards take no writes meanwhile. A
late reply counts, so a node that is only slow keeps its channels.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from typing import Any, Final

from elanus.base.errors import ElanusError, OverloadedError
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.runtime.periodic import Loop, LoopSchedule
from elanus.nodes.protocols.contracts import Streaming

PROBE_S: Final = 2.0
UNREACHED_S: Final = 6.0


class StreamingProbe:
    """Pings streaming nodes periodically, and calls `changed` when one becomes unreachable or recovers."""

    def __init__(
        self,
        runtime: Runtime,
        nodes: Mapping[int, Streaming],
        ping: Callable[[int, Streaming], Coroutine[Any, Any, None]],
        changed: Callable[[], None],
    ) -> None:
        self.lost: frozenset[int] = frozenset()
        self._runtime = runtime
        self._nodes = nodes
        self._ping = ping
        self._changed = changed
        self._responded_s: dict[int, float] = {}
        self._pings: dict[int, Job] = {}

    def within(self, node_ids: list[int]) -> list[int]:
        """Return the reachable nodes, or all nodes if none is reachable, since then the coordinator is the one
        cut off."""
        return [node_id for node_id in node_ids if node_id not in self.lost] or node_ids

    def start(self) -> None:
        """Start probing."""
        Loop(self._runtime, "reach of streaming nodes", self._ping_all, LoopSchedule(PROBE_S)).start(at_once=True)

    async def _ping_all(self) -> None:
        now_s = self._runtime.clock.monotonic_s()
        self._responded_s = {node_id: self._responded_s.get(node_id, now_s) for node_id in self._nodes}
        self._pings = {node_id: job for node_id, job in self._pings.items() if not job.done()}
        for node_id, node in self._nodes.items():
            if node_id not in self._pings:
                self._pings[node_id] = self._runtime.tasks.spawn(self._probe(node_id, node), name="ping")
        with suppress(TimeoutError):
            await self._runtime.tasks.timeout(PROBE_S, self._wait_for_pings())
        now_s = self._runtime.clock.monotonic_s()
        lost = frozenset(one for one, responded_s in self._responded_s.items() if now_s - responded_s >= UNREACHED_S)
        if lost != self.lost:
            self.lost = lost
            self._changed()

    async def _wait_for_pings(self) -> None:
        for job in self._pings.values():
            await job.wait()

    async def _probe(self, node_id: int, node: Streaming) -> None:
        try:
            await self._runtime.tasks.timeout(UNREACHED_S, self._ping(node_id, node))
        except OverloadedError:
            pass  # That is an answer too.
        except ElanusError, TimeoutError:
            return
        self._responded_s[node_id] = self._runtime.clock.monotonic_s()
