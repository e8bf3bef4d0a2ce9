"""Concurrent requests to a subprocess, and which of them its failure ends."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import psutil
import pytest

from elanus.base.platform.event_loop import new_event_loop
from elanus.base.platform.interpreter import python_command
from elanus.base.process.subprocess_rpc import OVERLAP_BYTES_MAX, CompanionError, RpcSubprocess
from elanus.base.runtime.system import real_runtime

pytestmark = pytest.mark.slow

CODE = """
import os, threading, time
from elanus.base.process.subprocess_rpc import serve_requests

released, running = threading.Event(), []

def handle(message):
    match message.strip():
        case b"wait": released.wait()
        case b"release": released.set()
        case b"hang": threading.Event().wait()
        case b"exit": os._exit(1)
        case b"panic": raise BaseException("panic")
        case b"pid": return b"%d" % os.getpid()
        case b"count":
            running.append(1)
            time.sleep(0.1)
            message = b"%d" % len(running)
            running.pop()
    return message

serve_requests(handle, 8)
"""


def play(scenario: Callable[[RpcSubprocess], Awaitable[None]], **options: Any) -> None:
    failures = []

    async def main() -> None:
        runtime = real_runtime(lambda *failure: failures.append(failure))
        try:
            await scenario(RpcSubprocess(runtime, "echo", python_command(CODE), **options))
        finally:
            await runtime.stop_tasks()
            runtime.close()

    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(main())
    assert not failures


def test_requests_overtake_a_slow_one_within_the_limits() -> None:
    async def scenario(process: RpcSubprocess) -> None:
        slow, abandoned = (asyncio.ensure_future(process.call(b"wait")) for _ in range(2))
        messages = [b"%d" % number for number in range(50)]
        assert await asyncio.gather(*map(process.call, messages)) == messages
        abandoned.cancel()
        await process.call(b"release")
        assert await slow == b"wait"
        for message, count_max in ((b"count", 3), (b"count".ljust(OVERLAP_BYTES_MAX), 2)):
            assert max(map(int, await asyncio.gather(*map(process.call, [message] * 5)))) <= count_max

    play(scenario, is_stateless=True, concurrency=3)


@pytest.mark.parametrize(("message", "reason"), [(b"exit", "its process ended"), (b"panic", "BaseException: panic")])
def test_bad_request_fails_no_other(message: bytes, reason: str) -> None:
    async def scenario(process: RpcSubprocess) -> None:
        calls = map(process.call, (b"count", message, b"count", b"count"))
        before, failure, *after = await asyncio.gather(*calls, return_exceptions=True)
        assert isinstance(failure, CompanionError) and failure.message == f"echo: {reason}"
        assert all(isinstance(response, bytes) for response in (before, *after))

    play(scenario, is_stateless=True, concurrency=3)


def test_stuck_request_times_out() -> None:
    async def scenario(process: RpcSubprocess) -> None:
        first_pid = await process.call(b"pid")
        with pytest.raises(CompanionError, match="no answer"):
            await process.call(b"wait")
        assert await process.call(b"pid") != first_pid

    play(scenario, response_s_max=0.1)


@pytest.mark.parametrize("is_stateless", [False, True])
def test_exit_between_requests_is_reported_if_it_loses_state(is_stateless: bool) -> None:
    async def scenario(process: RpcSubprocess) -> None:
        psutil.Process(int(await process.call(b"pid"))).kill()
        await process._process.stdout.read()
        if not is_stateless:
            with pytest.raises(CompanionError, match="its process ended"):
                await process.call(b"lost")
        assert await process.call(b"next") == b"next"

    play(scenario, is_stateless=is_stateless)


def test_small_requests_overtake_a_large_one_without_starving_it() -> None:
    async def scenario(process: RpcSubprocess) -> None:
        large = b"large".ljust(OVERLAP_BYTES_MAX + 1)
        calls = [asyncio.ensure_future(process.call(message)) for message in (b"wait", large, b"hang", b"release")]
        assert await calls[0] == b"wait"
        assert await calls[3] == b"release"
        calls.append(asyncio.ensure_future(process.call(b"late")))
        await asyncio.sleep(0)
        assert [request.message for request in process._waiting] == [large, b"late"]
        for call in calls:
            call.cancel()

    play(scenario, is_stateless=True, concurrency=3)
