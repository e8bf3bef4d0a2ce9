"""Sequential request/response RPC to a subprocess, which isolates code that is slow, memory-hungry or may crash.

This module implements both ends. They communicate over the subprocess's stdin and stdout. The subprocess exits at the
end of its input, so it never outlives its parent. A frame is a four-byte length followed by the payload. The first byte
of a response indicates success or error.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from asyncio.subprocess import PIPE, Process
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from elanus.base.errors import Action, ElanusError, OverloadedError
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.runtime.tasks import create_detached_future, settle

PENDING_MAX: Final = 1024
START_S_MAX: Final = 600.0
"""Timeout for the first response, before which the subprocess may have to load or download a lot."""
RESPONSE_S_MAX: Final = 120.0
LENGTH_BYTES: Final = 4
_RESULT, _ERROR = b"\x00", b"\x01"


class CompanionError(ElanusError):
    """The subprocess raised an error, exited or timed out. The next request may succeed."""

    code = 2
    action = Action.RETRY


class RpcSubprocess:
    """A subprocess that starts on the first request and restarts on demand after it exits. `name` is for errors."""

    def __init__(
        self, runtime: Runtime, name: str, command: Sequence[str], *, response_s_max: float = RESPONSE_S_MAX
    ) -> None:
        self._runtime = runtime
        self._name = name
        self._command = command
        self._response_s_max = response_s_max
        self._waiting: deque[tuple[bytes, asyncio.Future[bytes]]] = deque()
        self._more = asyncio.Event()
        self._job: Job | None = None

    async def call(self, message: bytes) -> bytes:
        """Send `message` and return the response.

        Raises CompanionError if the subprocess fails, and OverloadedError if too many requests are queued.
        """
        if len(self._waiting) >= PENDING_MAX:
            raise OverloadedError(f"{self._name}: too many calls are queued; retry later")
        outcome = create_detached_future()
        self._waiting.append((message, outcome))
        self._more.set()
        if self._job is None or self._job.done():
            self._job = self._runtime.tasks.spawn(self._supervise(), name=self._name)
        return unwrap_response(self._name, await outcome)

    async def close(self) -> None:
        """Kill the subprocess, if it runs, and wait until it has exited."""
        if self._job is not None:
            self._job.cancel()
            await self._job.wait()

    async def _supervise(self) -> None:
        try:
            while True:
                await self._more.wait()
                await self._live()
        finally:
            for _, outcome in self._waiting:
                settle(outcome, CompanionError(f"{self._name}: the server is shutting down"))

    async def _live(self) -> None:
        """Run one subprocess, from its start until it fails to respond to a request."""
        process: Process | None = None
        within_s = START_S_MAX
        try:
            while True:
                await self._more.wait()
                message, outcome = self._waiting[0]
                if not outcome.done():
                    process = process or await asyncio.create_subprocess_exec(
                        *self._command, stdin=PIPE, stdout=PIPE, **SYSTEM.own_process_group
                    )
                    settle(outcome, await self._runtime.tasks.timeout(within_s, _exchange(process, message)))
                    within_s = self._response_s_max
                self._drop_first()
        except (OSError, EOFError, TimeoutError) as error:
            reason = f"no answer in {within_s:.0f} s" if isinstance(error, TimeoutError) else "its process ended"
            settle(self._waiting[0][1], CompanionError(f"{self._name}: {reason}"))
            self._drop_first()
        finally:
            if process is not None:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await process.wait()

    def _drop_first(self) -> None:
        self._waiting.popleft()
        if not self._waiting:
            self._more.clear()


def unwrap_response(name: str, response: bytes) -> bytes:
    """Return the result in a response of the subprocess `name`. Raises CompanionError if it holds an error."""
    if response[:1] == _ERROR:
        raise CompanionError(f"{name}: {response[1:].decode(errors='replace')}")
    return response[1:]


async def _exchange(process: Process, message: bytes) -> bytes:
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write(len(message).to_bytes(LENGTH_BYTES))
    process.stdin.write(message)
    await process.stdin.drain()
    length = int.from_bytes(await process.stdout.readexactly(LENGTH_BYTES))
    return await process.stdout.readexactly(length)


def serve_requests(handle: Callable[[bytes], bytes]) -> None:
    """Run the subprocess's side: respond to requests until stdin closes.

    An exception from `handle` becomes an error response. Anything printed to stdout is redirected to stderr.
    """
    responses = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)
    messages = sys.stdin.buffer
    while length := messages.read(LENGTH_BYTES):
        message = messages.read(int.from_bytes(length))
        try:
            reply = _RESULT + handle(message)
        except Exception as error:  # every error is reported to the caller
            reply = _ERROR + f"{type(error).__name__}: {error}".encode(errors="replace")
        responses.write(len(reply).to_bytes(LENGTH_BYTES) + reply)
        responses.flush()
