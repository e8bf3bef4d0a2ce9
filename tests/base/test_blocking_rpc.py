"""A subprocess that is called synchronously never holds an event loop during its start, and restarts on demand."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from elanus.base.errors import OverloadedError
from elanus.base.process.blocking_rpc import BlockingRpcSubprocess
from elanus.base.process.subprocess_rpc import CompanionError

CODE = """
import os, time
from elanus.base.process.subprocess_rpc import serve_requests
while not os.path.exists({!r}): time.sleep(0.01)
serve_requests(lambda message: os._exit(1) if message == b"die" else message.upper())
"""


@pytest.mark.slow
def test_only_threads_wait_for_the_start(tmp_path: Path) -> None:
    loaded = tmp_path / "loaded"
    process = BlockingRpcSubprocess("echo", CODE.format(str(loaded)))

    async def call_on_loop() -> bytes:
        return process.call(b"b")

    try:
        with pytest.raises(OverloadedError, match="still loading"):
            asyncio.run(call_on_loop())
    finally:
        loaded.touch()
    for _ in range(2):
        assert process.call(b"a") == b"A"
        assert asyncio.run(call_on_loop()) == b"B"
        with pytest.raises(CompanionError, match="ended"):
            process.call(b"die")
