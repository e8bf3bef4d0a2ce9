"""Request/response RPC to a subprocess, which isolates code that is slow, memory-hungry or may crash.

This module implements both ends. They communicate over the subprocess's stdin and stdout. The subprocess exits at the
end of its input, so it never outlives its parent. A frame is a `FRAME_HEADER` followed by the payload. The first byte
of a response indicates success or error.

By default, requests run in order and one at a time. If several may run, small ones overtake those that are too large
to start. If the subprocess fails with several in flight, each is repeated alone, so that only the one at fault fails.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import struct
import sys
import threading
from asyncio.subprocess import PIPE, Process
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Final

from elanus.base.errors import Action, ElanusError, OverloadedError
from elanus.base.limits import KIB
from elanus.base.platform import SYSTEM
from elanus.base.runtime.interfaces import Job, Runtime
from elanus.base.runtime.tasks import create_detached_future, settle

PENDING_MAX: Final = 1024
START_S_MAX: Final = 600.0
"""Timeout for the first response, before which the subprocess may have to load or download a lot."""
RESPONSE_S_MAX: Final = 120.0
"""Timeout of a request, from when it is the oldest in flight."""
_TIMEOUT_STEPS: Final = 100
"""Neither timeout counts the time for which the machine sleeps, except for one of this many steps."""
OVERLAP_BYTES_MAX: Final = 256 * KIB
"""The size of the requests in flight beside the oldest. Larger ones would multiply the subprocess's memory."""
FRAME_HEADER: Final = struct.Struct(">IQ")
"""The payload's length, and the request's number."""
_RESULT, _ERROR = b"\x00", b"\x01"


class CompanionError(ElanusError):
    """The subprocess raised an error, exited or timed out. The next request may succeed."""

    code = 2
    action = Action.RETRY


@dataclass(slots=True, eq=False)
class _Request:
    message: bytes
    response: asyncio.Future[bytes]
    runs_alone: bool = False
    has_overtaken: bool = False


class RpcSubprocess:
    """A subprocess that starts on the first request and restarts on demand after it exits. `name` is for errors.

    If it `is_stateless`, an exit between requests fails none, and it may be given a `concurrency` above 1.
    """

    def __init__(
        self,
        runtime: Runtime,
        name: str,
        command: Sequence[str],
        *,
        response_s_max: float = RESPONSE_S_MAX,
        is_stateless: bool = False,
        concurrency: int = 1,
    ) -> None:
        self._runtime = runtime
        self._name = name
        self._command = command
        self._response_s_max = response_s_max
        self._is_stateless = is_stateless
        self._concurrency = concurrency
        self._waiting: deque[_Request] = deque()
        self._in_flight: dict[int, _Request] = {}
        """By number, oldest first."""
        self._sent_count = 0
        self._more = asyncio.Event()
        self._job: Job | None = None
        self._process: Process | None = None

    async def call(self, message: bytes) -> bytes:
        """Send `message` and return the response.

        Raises CompanionError if the subprocess fails, and OverloadedError if too many requests are queued.
        """
        if len(self._waiting) >= PENDING_MAX:
            raise OverloadedError(f"{self._name}: too many calls are queued; retry later")
        request = _Request(message, create_detached_future())
        self._waiting.append(request)
        if self._in_flight:
            self._send_waiting()
        self._more.set()
        if self._job is None or self._job.done():
            self._job = self._runtime.tasks.spawn(self._supervise(), name=self._name)
        return unwrap_response(self._name, await request.response)

    def count_pending(self) -> int:
        """Return the number of requests that are queued or in flight."""
        return len(self._waiting) + len(self._in_flight)

    def measure_memory(self) -> int:
        """Return the subprocess's anonymous memory in bytes; 0 unless it runs."""
        process = self._process
        return 0 if process is None or process.returncode is not None else SYSTEM.anonymous_bytes(process.pid)

    async def close(self) -> None:
        """Kill the subprocess, if it runs, and wait until it has exited."""
        if self._job is not None:
            self._job.cancel()
            await self._job.wait()

    async def _supervise(self) -> None:
        try:
            while True:
                await self._wait_for_request()
                await self._live()
        finally:
            for request in self._waiting:
                self._fail(request, "the server is shutting down")

    async def _wait_for_request(self) -> None:
        while not self._in_flight and self._peek_waiting() is None:
            self._more.clear()
            await self._more.wait()

    def _peek_waiting(self) -> _Request | None:
        """Return the next request whose caller still waits."""
        while self._waiting and self._waiting[0].response.done():
            self._waiting.popleft()
        return self._waiting[0] if self._waiting else None

    async def _live(self) -> None:
        """Run one subprocess, from its start until it fails."""
        try:
            process = self._process = await asyncio.create_subprocess_exec(
                *self._command, stdin=PIPE, stdout=PIPE, **SYSTEM.own_process_group
            )
        except OSError as error:
            self._fail(self._waiting.popleft(), f"its process cannot start: {error}")
            return
        assert process.stdout is not None
        within_s = START_S_MAX
        try:
            while True:
                self._send_waiting()
                if self._in_flight:
                    async with _timeout_while_awake(within_s):
                        await self._receive_through_oldest(process.stdout)
                    within_s = self._response_s_max
                await self._wait_for_request()
                if self._is_stateless and not self._in_flight and process.stdout.at_eof():
                    return
        except TimeoutError:
            self._blame_in_flight(f"no answer in {within_s:.0f} s")
        except OSError, EOFError:
            self._blame_in_flight("its process ended")
        finally:
            self._process = None
            self._requeue_in_flight()
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()

    def _send_waiting(self) -> None:
        assert self._process is not None
        pipe = self._process.stdin
        assert pipe is not None
        while request := self._choose_next():
            request.has_overtaken = request is not self._waiting[0]
            self._waiting.remove(request)
            self._sent_count += 1
            self._in_flight[self._sent_count] = request
            if not pipe.is_closing():  # Otherwise the subprocess has exited, which the reader will notice.
                pipe.write(FRAME_HEADER.pack(len(request.message), self._sent_count) + request.message)

    def _choose_next(self) -> _Request | None:
        """Return the first waiting request that may be sent now."""
        first = self._peek_waiting()
        if first is None or not self._in_flight:
            return first
        oldest, *younger = self._in_flight.values()
        if oldest.runs_alone or len(self._in_flight) >= self._concurrency:
            return None
        free_bytes = OVERLAP_BYTES_MAX - sum(len(other.message) for other in younger)
        # Overtaking stops once the earlier requests have ended, or small ones could starve a large one.
        candidates = (first,) if oldest.has_overtaken else self._waiting
        awaited = (request for request in candidates if not request.response.done())
        return next((request for request in awaited if len(request.message) <= free_bytes), None)

    async def _receive_through_oldest(self, responses: asyncio.StreamReader) -> None:
        oldest_number = next(iter(self._in_flight))
        while oldest_number in self._in_flight:
            length, number = FRAME_HEADER.unpack(await responses.readexactly(FRAME_HEADER.size))
            response = await responses.readexactly(length)
            settle(self._in_flight.pop(number).response, response)
            self._send_waiting()

    def _blame_in_flight(self, reason: str) -> None:
        """Fail the request in flight if it is the only one."""
        if len(self._in_flight) == 1:
            _, request = self._in_flight.popitem()
            self._fail(request, reason)

    def _requeue_in_flight(self) -> None:
        while self._in_flight:
            _, youngest = self._in_flight.popitem()
            youngest.runs_alone = True
            self._waiting.appendleft(youngest)

    def _fail(self, request: _Request, reason: str) -> None:
        settle(request.response, CompanionError(f"{self._name}: {reason}"))


@contextlib.asynccontextmanager
async def _timeout_while_awake(seconds: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, in steps: on macOS the loop's clock runs during a sleep, which then costs one step."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def step(steps_left: int) -> None:
        nonlocal timer
        if steps_left:
            timer = loop.call_later(seconds / _TIMEOUT_STEPS, step, steps_left - 1)
        else:
            timeout.reschedule(loop.time())

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(seconds / _TIMEOUT_STEPS, step, _TIMEOUT_STEPS - 1)
        try:
            yield
        finally:
            timer.cancel()


def unwrap_response(name: str, response: bytes) -> bytes:
    """Return the result in a response of the subprocess `name`. Raises CompanionError if it holds an error."""
    if response[:1] == _ERROR:
        raise CompanionError(f"{name}: {response[1:].decode(errors='replace')}")
    return response[1:]


def serve_requests(handle: Callable[[bytes], bytes], concurrency: int = 1) -> None:
    """Run the subprocess's side: respond to requests until stdin closes.

    An exception from `handle` becomes an error response. Anything printed to stdout is redirected to stderr.
    With a `concurrency` above 1, `handle` runs on up to that many threads, and otherwise on the calling one.
    """
    responses = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)
    writing = threading.Lock()
    # A Rust library's panic is no `Exception`. In a pool's thread, it would end neither the request nor the process.
    reported = Exception if concurrency == 1 else BaseException

    def respond(number: int, message: bytes) -> None:
        try:
            reply = _RESULT + handle(message)
        except reported as error:
            reply = _ERROR + f"{type(error).__name__}: {error}".encode(errors="replace")
        with writing:
            responses.write(FRAME_HEADER.pack(len(reply), number) + reply)
            responses.flush()

    with ThreadPoolExecutor(concurrency) as pool:
        while header := sys.stdin.buffer.read(FRAME_HEADER.size):
            length, number = FRAME_HEADER.unpack(header)
            message = sys.stdin.buffer.read(length)
            if concurrency == 1:
                respond(number, message)
            else:
                pool.submit(respond, number, message)
