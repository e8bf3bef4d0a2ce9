"""Constants of release 0.5.0's calls to subprocesses."""

from __future__ import annotations

LENGTH_BYTES = 4
"""The size of the length that preceded each message."""
