"""The calling end of `subprocess_rpc` for synchronous code, whose subprocess starts slowly and then answers quickly."""

from __future__ import annotations

import asyncio
import struct
import threading
from concurrent.futures import Future
from contextlib import suppress
from subprocess import PIPE, Popen

from elanus.base.errors import OverloadedError
from elanus.base.platform import SYSTEM
from elanus.base.process.memory_usage import COUNTED_CHILDREN
from elanus.base.process.subprocess_rpc import FRAME_HEADER, START_S_MAX, CompanionError, unwrap_response


class BlockingRpcSubprocess:
    """A subprocess that runs `code` and counts against the memory budget. It restarts on demand. Thread-safe."""

    def __init__(self, name: str, code: str) -> None:
        self._name = name
        self._code = code
        self._lock = threading.Lock()
        self._started: Future[Popen[bytes]] | None = None
        self._process: Popen[bytes] | None = None

    def start(self) -> Future[Popen[bytes]]:
        """Start the subprocess unless it runs. The result is ready once it has answered an empty message."""
        with self._lock:
            if self._started is None or _has_ended(self._started):
                self._started = Future()
                threading.Thread(target=self._launch, args=(self._started,), name=self._name, daemon=True).start()
            return self._started

    def call(self, message: bytes) -> bytes:
        """Send `message` and return the response.

        Raises CompanionError if the subprocess fails, and OverloadedError if an event loop would wait for its start.
        """
        started = self.start()
        try:
            process = started.result(0 if _is_on_event_loop() else START_S_MAX)
        except TimeoutError:
            raise OverloadedError(f"{self._name} is still loading; retry later") from None
        with self._lock:
            return unwrap_response(self._name, self._exchange(process, message))

    def stop(self) -> None:
        """Kill the subprocess, if it runs. That fails a call in flight, and the next one starts another."""
        process, self._started = self._process, None
        if process is not None:
            process.kill()

    def measure_memory(self) -> int:
        """Return the subprocess's anonymous memory in bytes; 0 unless it runs."""
        process = self._process
        return 0 if process is None or self._started is None else SYSTEM.anonymous_bytes(process.pid)

    def _launch(self, started: Future[Popen[bytes]]) -> None:
        try:
            process = self._process = SYSTEM.start_python(self._code, stdin=PIPE, stdout=PIPE)
            COUNTED_CHILDREN.add(process.pid)
            self._exchange(process, b"")
        except Exception as error:  # The waiting callers raise it.
            started.set_exception(error)
        else:
            started.set_result(process)
            process.wait()
            COUNTED_CHILDREN.discard(process.pid)

    def _exchange(self, process: Popen[bytes], message: bytes) -> bytes:
        assert process.stdin is not None
        assert process.stdout is not None
        with suppress(OSError, struct.error):
            process.stdin.write(FRAME_HEADER.pack(len(message), 0) + message)
            process.stdin.flush()
            length, _ = FRAME_HEADER.unpack(process.stdout.read(FRAME_HEADER.size))
            response = process.stdout.read(length)
            if len(response) == length:
                return response
        process.kill()
        process.wait()
        COUNTED_CHILDREN.discard(process.pid)
        raise CompanionError(f"{self._name}: its process ended")


def _has_ended(started: Future[Popen[bytes]]) -> bool:
    return started.done() and (started.exception() is not None or started.result().returncode is not None)


def _is_on_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
