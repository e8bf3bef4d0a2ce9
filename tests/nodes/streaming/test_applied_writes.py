"""However ids are settled, expired, saved and restored, an applied write is never reported as new."""

from __future__ import annotations

import random
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

from elanus.model.channel import Position
from elanus.model.errors import WriteIdExpiredError
from elanus.model.write_ids import WriteId
from elanus.nodes.streaming import applied_writes
from elanus.nodes.streaming.applied_writes import AppliedWrites


@pytest.mark.parametrize("seed", range(10))
def test_applied_write_is_found_or_expired(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, limit in (("SESSIONS_MAX", 3), ("SESSION_WRITES_MAX", 4), ("SAVED_WRITES_MAX", 6)):
        monkeypatch.setattr(applied_writes, name, limit)
    rng, now_ms = random.Random(seed), 0
    clock: Any = SimpleNamespace(now_ms=lambda: now_ms)
    memory, log, truncated = AppliedWrites(clock), list[tuple[WriteId, int, Position]](), 0
    for step in range(150):
        now_ms += rng.choice((1, 1, 1, 200_000))
        number = now_ms * 1000 + rng.randrange(-5000, 5000) + 10_000
        write_id = WriteId(rng.choice("abcd"), number, number - rng.choice((0, 10**4, 10**9)))
        with suppress(WriteIdExpiredError):
            if memory.find(write_id) is None:
                log.append((write_id, step, Position(1, step, 0)))
                memory.add(*log[-1])
        if rng.random() < 0.1:
            truncated = rng.randrange(truncated, len(log))
            saved, memory = memory.save(log[truncated][2]), AppliedWrites(clock)
            memory.restore(saved)
            for record in log[truncated + 1 :]:
                memory.add(*record)
        for write_id, timestamp, position in log:
            with suppress(WriteIdExpiredError):
                assert memory.find(write_id) == (write_id.number, timestamp, position)
    assert len(log) > 75


def test_only_unsettled_writes_are_saved() -> None:
    clock: Any = SimpleNamespace(now_ms=lambda: 0)
    memory = AppliedWrites(clock)
    assert memory.save(Position(1, 0, 0)) is None
    for number in range(1, 100):
        memory.add(WriteId("a", number, number - 1), number, Position(1, number, 0))
    saved = memory.save(Position(1, 99, 0))
    assert saved is not None
    assert [one.number for one in saved.sessions["a"].writes] == [98, 99]
