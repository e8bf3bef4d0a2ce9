"""Makes the mutants of `tests/nodes` available to the simulator tests."""

from __future__ import annotations
