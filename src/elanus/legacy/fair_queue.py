"""The call of the queue that kept debts, in release 0.5.0."""

from __future__ import annotations

from typing import Any

from elanus.base.runtime.fair_queue import Flow


def settle(self: Flow[Any], estimate_s: float, used_s: float | None) -> None:
    """Record the time that an item used. Its estimate is no longer charged."""
    self.record_usage(used_s)
