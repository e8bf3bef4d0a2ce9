"""A simulated cluster whose query nodes have room for a part of what they load: files come and leave all the time,
while processes die, stores fail and clocks jump, and every promise is kept. What breaks without the rules of
`segment.file_cache`, `tests/segment/test_file_cache.py` shows."""

from __future__ import annotations

import pytest

from elanus.model.segment import FileRef
from elanus.testing.fakes.small_cache import CachingRoles, OverwritingCache
from elanus.testing.sim.run import play
from tests.testing.sim.mutants import many, with_indexes


@pytest.mark.extended
def test_nothing_is_lost_where_files_come_and_leave(monkeypatch: pytest.MonkeyPatch) -> None:
    left: list[str] = []
    give_back = OverwritingCache.give_back

    def noted(cache: OverwritingCache, file: FileRef) -> None:
        left.append(file.key)
        give_back(cache, file)

    monkeypatch.setattr(OverwritingCache, "give_back", noted)
    cluster = many(CachingRoles, 1, with_indexes("flush"))
    assert play(cluster.plan(1), cluster.make).failure == ""
    assert len(left) > 100
