"""Runs `python -m elanus …` so that, while a file exists, no read finds anything that an earlier one has cached.

Usage: python -m tests.reads.forgetful_server FILE python -m elanus serve …
"""

from __future__ import annotations

import os
import sys
from itertools import count
from typing import Any
from unittest.mock import patch

from elanus.app.cli import main
from elanus.expr import filters
from elanus.nodes.proxy.reads import plan_cache
from elanus.nodes.streaming import shard_plan
from elanus.search.plan import searches
from elanus.segment.cache.derived import DerivedCache
from elanus.wire.convert import request_cache
from elanus.wire.dispatch import RpcDispatcher

SWITCH_PATH, _, _, _, *WORDS = sys.argv[1:]
NUMBERS = count()


def intercept(owner: Any, name: str, replacement: Any) -> None:
    """Have `replacement(original, *arguments)` stand in for a function while the switch is on."""
    original = getattr(owner, name)

    def choose(*arguments: Any, **options: Any) -> Any:
        if os.path.exists(SWITCH_PATH):
            return replacement(original, *arguments, **options)
        return original(*arguments, **options)

    patch.object(owner, name, choose).start()


def clear_and_serve(serve: Any, *arguments: Any) -> Any:
    for recent in (request_cache._RECENT, request_cache._RECENT_QUERIES, filters._LONG_FILTERS):
        recent.clear()
    for cached in (request_cache._shape, filters.cached_filter, filters.parsed_tree):
        cached.cache_clear()
    filters._LAST_BOUND[0] = None, None, filters.MATCH_ALL
    return serve(*arguments)


def find_new_scorer(find: Any, reader: Any, vector: Any, metric: Any, shape: Any) -> Any:
    return find(reader, vector, metric, f"{shape} {next(NUMBERS)}")


if __name__ == "__main__":
    intercept(RpcDispatcher, "_serve", clear_and_serve)
    intercept(searches, "find_scorer", find_new_scorer)
    intercept(DerivedCache, "note_filter", lambda *_: None)
    for module in (plan_cache, shard_plan):
        intercept(module, "shape_of", lambda shape_of, read: shape_of(read) + b"%d" % next(NUMBERS))
    main(WORDS)
