"""Which of Milvus's calls may be resent when their connection broke. This module does not import pymilvus."""

from __future__ import annotations

from typing import Final

# Read-only and idempotent calls.
IDEMPOTENT_PREFIXES: Final = (
    *("Search", "HybridSearch", "Query", "Get", "Describe", "Show", "Has", "List", "Check", "Flush"),
)
IDEMPOTENT: Final = frozenset(
    {"Connect", "AllocTimestamp", "LoadCollection", "LoadPartitions", "ReleaseCollection", "ReleasePartitions"}
)


def is_idempotent(method: str) -> bool:
    """Return whether the call is safe to resend."""
    return method in IDEMPOTENT or method.startswith(IDEMPOTENT_PREFIXES)


def unknown_outcome_text(method: str, reason: str) -> str:
    """Return the error message for a call that is not resent."""
    return (
        f"the outcome of {method} is unknown: the server went away before it answered ({reason}). "
        "It may have been done or not; read before writing again"
    )
