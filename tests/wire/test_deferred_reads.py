"""A gRPC read that waits in the queue without a task ends like any other, and is counted once."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from typing import Any

import grpc
import pytest

from elanus.base.call_ticket import Ticket
from elanus.base.errors import OverloadedError
from elanus.base.runtime import call_queue
from elanus.base.telemetry.call_codes import ABANDONED_CODE
from elanus.model.caller import Caller
from elanus.model.errors import NotAuthenticatedError
from elanus.quotas.errors import RateLimitError
from elanus.wire.proto.messages import SERVICE, messages
from tests.support.waiting import WAIT_S_MAX, wait_until
from tests.wire.wire_serving import Serving, serving

METHOD = "ListDatabases"
NODE = [("grpc.primary_user_agent", "grpc-node-js/1.14.0")]


class StalledQueue:
    """A server whose queue starts no call until `resume`, and a client of it."""

    def __init__(self, served: Serving, channel: grpc.Channel, monkeypatch: pytest.MonkeyPatch) -> None:
        self.served, self.queue, self._monkeypatch = served, served.runtime.calls, monkeypatch
        self.call = channel.unary_unary(
            f"/{SERVICE}/{METHOD}", response_deserializer=messages().methods[METHOD].response.FromString
        )
        monkeypatch.setattr(call_queue, "TURN_S", 0)
        served.run(self._stall())

    async def _stall(self) -> None:
        self._tasks = [asyncio.create_task(self._run_nothing()) for _ in range(2)]
        await asyncio.sleep(0)

    async def _run_nothing(self) -> None:
        await self.queue.run(Ticket(("", ""), ("", 0)), asyncio.sleep, 0)

    def send(self, **options: Any) -> Any:
        """Send a call, and return its future once it waits in the queue."""
        waiters = self.queue.loop_lane.waiters
        length = waiters.length
        future = self.call.future(b"\n\0", **options)
        wait_until(lambda: waiters.length > length)
        return future

    def count_tasks(self) -> int:
        async def count() -> int:
            return len(asyncio.all_tasks())

        return int(self.served.run(count()))

    def count_codes(self) -> Counter[int]:
        return Counter(code for _, code, _ in self.served.observed)

    def resume(self) -> None:
        self._monkeypatch.setattr(call_queue, "TURN_S", 1)


@pytest.fixture
def stalled(monkeypatch: pytest.MonkeyPatch) -> Iterator[StalledQueue]:
    with serving() as served, grpc.insecure_channel(f"127.0.0.1:{served.port}") as channel:
        queue = StalledQueue(served, channel, monkeypatch)
        yield queue
        assert not served.reports
        assert queue.queue._queued_bytes == 0


def test_reads_are_run_refused_or_dropped(stalled: StalledQueue, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_queue, "WAITING_SHARE_MAX", 1e-12)
    task_count = stalled.count_tasks()
    hurried, patient, cancelled = stalled.send(timeout=WAIT_S_MAX), stalled.send(), stalled.send()
    assert stalled.count_tasks() == task_count
    assert stalled.queue._queued_bytes > 0
    cancelled.cancel()
    wait_until(lambda: stalled.served.observed)
    stalled.resume()
    assert patient.result().db_names == ["default"]
    status = hurried.result().status
    assert (status.code, status.retriable) == (8, True) and "overloaded" in status.reason
    assert stalled.count_codes() == {0: 1, 8: 1, ABANDONED_CODE: 1}


def test_user_who_is_removed_during_the_wait_is_refused(stalled: StalledQueue) -> None:
    class Gate:
        def find_identity(self, caller: Caller) -> str:
            return "ada"

        async def identify(self, caller: Caller) -> str:
            raise NotAuthenticatedError("the user was removed")

    calls: Any = stalled.served.server.calls
    calls.gate = calls._caching_gate = Gate()
    future = stalled.send()
    stalled.resume()
    assert future.exception().code() is grpc.StatusCode.UNAUTHENTICATED


def test_node_sdk_gets_a_refusal_of_the_queue_as_a_grpc_status(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_queue, "WAITING_SHARE_MAX", 1e-12)
    with serving() as served, grpc.insecure_channel(f"127.0.0.1:{served.port}", NODE) as channel:
        stalled = StalledQueue(served, channel, monkeypatch)
        hurried, patient = stalled.send(timeout=WAIT_S_MAX), stalled.send()
        stalled.resume()
        assert hurried.code() is grpc.StatusCode.RESOURCE_EXHAUSTED and "overloaded" in hurried.details()
        assert patient.result().db_names == ["default"]
        assert stalled.count_codes() == {0: 1, 8: 1}


@pytest.mark.parametrize(
    ("options", "method", "error", "status"),
    [
        (NODE, "Query", OverloadedError("busy"), "RESOURCE_EXHAUSTED"),
        (NODE, "DescribeCollection", OverloadedError("busy"), "RESOURCE_EXHAUSTED"),
        (NODE, "Connect", OverloadedError("busy"), "OK"),
        (NODE, "Delete", OverloadedError("busy"), "OK"),
        (NODE, "Query", RateLimitError(1), "OK"),
        ([], "Query", OverloadedError("busy"), "OK"),
    ],
)
def test_refusal_of_a_role_is_a_grpc_status_only_for_reads_of_the_node_sdk(
    options: Any, method: str, error: Exception, status: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: Any) -> None:
        raise error

    with serving() as served, grpc.insecure_channel(f"127.0.0.1:{served.port}", options) as channel:
        monkeypatch.setattr(served.server.calls, "_run_handler", refuse)
        assert channel.unary_unary(f"/{SERVICE}/{method}").future(b"").code().name == status
        assert [code for _, code, _ in served.observed] == [8]
