"""The parameters in which a function records how its local model turns a text into a vector.

They apply only together with `SOURCE`. A function without it is from a release that ignored them, and keeps that
release's vectors: those of `modules.json`, or else the mean.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

POOLING: Final = "pooling"
MAX_TOKENS: Final = "max_tokens"
SOURCE: Final = "pooling_source"

# The values of `SOURCE`.
PARAMETER: Final = "parameter"
GRAPH: Final = "graph"
MODULES: Final = "modules"
ASSUMED: Final = "assumed"


def is_recorded(params: Mapping[str, str]) -> bool:
    """Return whether a function's parameters record its pooling. Their names are in lower case if they do."""
    return bool(params.get(SOURCE)) and params.get("provider", "").lower() == "local"
