"""A simulated message broker for a cluster's log: `HostileBroker`, driven by the injected faults."""

from __future__ import annotations

from typing import Final

from elanus.base.limits import KIB
from elanus.base.runtime.interfaces import Runtime
from elanus.testing.fakes.faulty_broker import FaultRates, HostileBroker, StoredTopics
from elanus.testing.sim.hosts import Host
from elanus.testing.sim.trace import Trace
from elanus.wal.mq.log import BrokerLog

DELAY_S: Final = 0.01
MESSAGE_BYTES_MAX: Final = 2 * KIB
"""Small enough that some writes span several messages."""


class SimBroker:
    """The topics, and the faults that each host experiences when accessing them."""

    def __init__(self, trace: Trace) -> None:
        self._trace = trace
        self.topics: StoredTopics = {}
        self._troubles: dict[str, FaultRates] = {}

    def inject_faults(self, host: Host) -> FaultRates:
        """Return the host's mutable fault rates."""

        def struck(what: str) -> None:
            self._trace.strike(f"broker_{what}", host.role, host.name)

        return self._troubles.setdefault(host.name, FaultRates(delay_s=DELAY_S, struck=struck))

    def log(self, host: Host, runtime: Runtime) -> BrokerLog:
        """Create the log for the host's process."""
        return BrokerLog(runtime, HostileBroker(runtime, self.topics, self.inject_faults(host), MESSAGE_BYTES_MAX))

    def calm(self) -> None:
        """Clear the faults of all hosts."""
        for failure in self._troubles.values():
            failure.copies = failure.losses = 0.0
            failure.away = False
