"""The expected failure of simulated runs that fetch their segments again and again through a slow link."""

from __future__ import annotations

from typing import Final

from elanus.testing.sim.plan import LINK_BYTES_PER_S, Plan
from elanus.testing.sim.run import LASTS_S_MAX, MakeShape, play

TOO_SLOW: Final = "reads fetch evicted or dormant segments through a slow link, and so exceed the time limit of a run"
PATIENT_S_MAX: Final = 20 * LASTS_S_MAX


def needs_only_more_time(plan: Plan, make: MakeShape | None = None) -> bool:
    """Return whether the plan has a slow link, outlasts the limit of a run, and still keeps every guarantee."""
    if plan.link_bytes_per_s not in LINK_BYTES_PER_S:
        return False
    outcome = play(plan, make, PATIENT_S_MAX)
    return not outcome.failure and outcome.virtual_s > LASTS_S_MAX
