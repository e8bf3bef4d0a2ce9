"""The setting of the memory budget."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from elanus.app.config.sections import Section
from elanus.base.limits import KIB, MIB
from elanus.base.process.malloc_tuning import machine_memory_bytes

LIMIT_BYTES_MIN = 200 * MIB
"""An empty server takes a third of this."""


class MemorySettings(Section, frozen=True, kw_only=True):
    """The memory budget of a server or of one role of a cluster, shared by all of its processes."""

    limit: Annotated[
        str,
        Meta(
            pattern=r"(?i)^(\d+(\.\d+)? ?([KMGT]i?)?B?)?$",
            description="Memory that the server may use, such as 600M or 1.5G (powers of 1024; at least 200M). "
            "Memory-mapped files do not count. Empty: the container's limit, or else the machine's memory.",
        ),
    ] = ""

    def configured_bytes(self) -> int | None:
        """Return `limit` in bytes, or None if it is not set."""
        if not self.limit:
            return None
        text = self.limit.upper().rstrip("IB")
        power = "KMGT".find(text[-1]) + 1
        return int(float(text.rstrip("KMGT")) * KIB**power)

    def limit_bytes(self) -> int:
        """Return the budget: `limit`, but no more than the container or the machine has. 0 if neither is known."""
        return min(filter(None, (self.configured_bytes(), machine_memory_bytes())), default=0)
