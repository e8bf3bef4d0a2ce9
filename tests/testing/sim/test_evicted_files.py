"""A simulated cluster stays correct under faults while its query nodes constantly evict and fetch files.

`tests/segment/test_file_cache.py` shows what breaks without the rules of `segment.cache.file_cache`.
"""

from __future__ import annotations

import pytest

from elanus.model.segment import FileRef
from elanus.testing.fakes.small_cache import CachingRoles, OverwritingCache
from elanus.testing.sim.run import play
from tests.testing.sim.mutants import many, with_indexes


@pytest.mark.extended
def test_nothing_is_lost_under_constant_eviction(monkeypatch: pytest.MonkeyPatch) -> None:
    left: list[str] = []
    give_back = OverwritingCache.give_back

    def noted(cache: OverwritingCache, file: FileRef) -> None:
        left.append(file.key)
        give_back(cache, file)

    monkeypatch.setattr(OverwritingCache, "give_back", noted)
    cluster = many(CachingRoles, with_indexes("flush"))
    assert play(cluster.plan(1), cluster.make).failure == ""
    assert len(left) > 100
