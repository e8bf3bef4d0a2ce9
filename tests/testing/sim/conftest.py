"""Mutants of `tests/nodes` are used here, too."""

from __future__ import annotations
