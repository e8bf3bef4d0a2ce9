"""What processes report about their fitness, and what the cluster concludes. See `nodes.cluster.fitness`."""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

STORE: Final = "store"
STORE_WRITES: Final = "store_writes"
BROKER: Final = "broker"
BROKER_WRITES: Final = "broker_writes"
DISK: Final = "disk"
PEER: Final = "peer"
"""The kinds of checks. They are strings, so that a later release can add one."""


class Check(NamedTuple):
    """Something that a process tests. For the kind `PEER`, that is whether it reaches the node `peer_id`."""

    kind: str
    peer_id: int = 0


class CheckResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of a check that has failed within the last lease, or else has passed ever since it became suspect.

    `since_ms` and `error` are of the first of those failures; `since_ms` is 0 for a check that passes. `is_failing`:
    it fails now, and has done so for longer than a peer keeps reporting its last success. `is_lasting`: it has failed
    for one of the last two leases.
    """

    kind: str
    peer_id: int = 0
    since_ms: int = 0
    error: str = ""
    is_failing: bool = False
    is_lasting: bool = False

    @property
    def check(self) -> Check:
        """What was tested."""
        return Check(self.kind, self.peer_id)

    @property
    def passes(self) -> bool:
        """Whether the check has no recent failure."""
        return not self.since_ms


class Verdict(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Why a node is unfit: the `kind` of check, and the `cause` in words. `role` is empty for a standalone server.

    `kept_because` says why it still has its work, and is empty if it is evicted.
    """

    node_id: int
    role: str
    kind: str
    cause: str
    since_ms: int
    kept_because: str = ""

    @property
    def is_evicted(self) -> bool:
        """Whether the node is out of service."""
        return not self.kept_because


class Evictions(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The nodes that are out of service. Each coordinator publishes a copy, and the highest `revision` counts.

    `counts`: by node id, how often a node has been evicted lately.
    """

    revision: int = 0
    verdicts: tuple[Verdict, ...] = ()
    counts: dict[int, int] = {}

    def find(self, node_id: int) -> Verdict | None:
        """Return the verdict on the node if it is evicted."""
        return next((verdict for verdict in self.verdicts if verdict.node_id == node_id), None)
