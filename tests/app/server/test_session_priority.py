"""An embedded store's session yields to other programs while it runs only jobs."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from elanus.app.config import settings
from elanus.app.server import embedded_server
from elanus.app.server.embedded_server import Presence
from elanus.base.runtime.thread_pools import BACKGROUND_NICENESS
from tests.support.platforms import needs_linux


def test_the_priority_is_low_only_during_jobs_without_calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    presence = Presence(settings.load(flags={"storage.data": str(tmp_path)}), str(tmp_path))
    attempts: list[int] = []

    def try_set(niceness: int) -> bool:
        attempts.append(niceness)
        return len(attempts) > 1

    monkeypatch.setattr(embedded_server, "SYSTEM", SimpleNamespace(try_set_session_priority=try_set))

    def update(*, has_jobs: bool = True, is_searched: bool = False, has_calls: bool = False) -> int:
        runtime = SimpleNamespace(compute=SimpleNamespace(has_background_work=has_jobs))
        server: Any = SimpleNamespace(runtime=runtime, has_calls=lambda: has_calls)
        monkeypatch.setattr(embedded_server, "LONG_WORK", SimpleNamespace(has_low_priority=not is_searched))
        presence._server = server
        presence._update_priority()
        return attempts[-1]

    assert update() == update() == update() == BACKGROUND_NICENESS and len(attempts) == 2
    for reason in ({"has_jobs": False}, {"is_searched": True}, {"has_calls": True}):
        assert (update(**reason), update()) == (0, BACKGROUND_NICENESS)


@needs_linux("only Linux has autogroups")
@pytest.mark.skipif(not Path("/proc/self/autogroup").exists(), reason="this kernel has no autogroups")
@pytest.mark.slow
def test_a_session_of_its_own_gets_the_priority() -> None:
    code = (
        "from elanus.base.platform import SYSTEM\n"
        "for niceness in (10, 0):\n"
        "    while not SYSTEM.try_set_session_priority(niceness): pass\n"
        "    print(open('/proc/self/autogroup').read().split()[-1])\n"
    )
    printed = subprocess.check_output([sys.executable, "-c", code], start_new_session=True, text=True, timeout=60)
    assert printed.split() == ["10", "0"]
