"""Calls that get no reply are counted as failures, and the status says so. It also names a skewed clock."""

from __future__ import annotations

import asyncio
import dataclasses
from contextlib import suppress
from math import inf
from typing import Any, cast

import pytest

from elanus.app.server.failing_calls import GAP_S_MAX, SERVER_FAULTS, FailingCalls
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.call_codes import ABANDONED_CODE, EXPIRED_CODE
from elanus.link.dispatch import CallDispatcher
from elanus.meta.records import NodeRecord
from elanus.model.caller import Caller
from elanus.model.requests import CollectionRequest
from elanus.nodes.coordinator.status.clocks import ClockOffset, warn_of_clocks
from elanus.nodes.protocols.codec import methods
from elanus.nodes.protocols.health import ConditionSource
from elanus.testing.fakes.virtual_time import run
from elanus.wire.rpc_table import CALLS
from tests.monitoring.test_prometheus import RULES
from tests.support.plain_wire import make_dispatcher


@pytest.mark.parametrize("is_encoded", [False, True])
@pytest.mark.parametrize(
    ("deadline_s", "cancelled_s", "code"),
    [(inf, 9.0, 0), (9.0, 9.0, 0), (inf, 2.0, ABANDONED_CODE), (2.0, 1.99, EXPIRED_CODE), (2.0, 9.0, EXPIRED_CODE)],
)
def test_call_is_a_success_only_with_a_reply_in_time(
    is_encoded: bool, deadline_s: float, cancelled_s: float, code: int
) -> None:
    async def main(runtime: Runtime) -> None:
        codes: list[int] = []
        calls = make_dispatcher(
            cast("Any", None), runtime, report=print, observe=lambda _, code, __: codes.append(code)
        )
        call = dataclasses.replace(
            CALLS["DescribeCollection"], handle=lambda *_: runtime.clock.sleep(5), encode=lambda *_: b""
        )
        caller = Caller(deadline_s=runtime.clock.monotonic_s() + deadline_s)
        handle = calls.handle_decoded if is_encoded else calls.handle_call
        with suppress(TimeoutError):
            await runtime.tasks.timeout(cancelled_s, handle(caller, call, CollectionRequest(collection="c")))
        assert codes == [code]

    run(main)


def test_cancelled_internal_call_is_no_success() -> None:
    class Silent:
        async def conditions(self) -> None:
            await asyncio.Event().wait()

    async def main(runtime: Runtime) -> None:
        codes: list[int] = []
        dispatcher = CallDispatcher(runtime, print, lambda _, code, __: codes.append(code))
        (handle,) = dispatcher.of({ConditionSource: Silent()}).values()
        with suppress(TimeoutError):
            await asyncio.wait_for(handle(methods(ConditionSource)["conditions"].encode_call((), {})), 1)
        assert codes == [ABANDONED_CODE]

    run(main)


@pytest.mark.parametrize(
    ("code", "seconds", "successes_between", "warns"),
    [
        (EXPIRED_CODE, 2.0, 0, True),
        (EXPIRED_CODE, 25.0, 50, True),
        (503, 2.0, 0, True),
        (503, 2.0, 500, False),
        (503, 0.1, 0, False),
        (1100, 2.0, 0, False),
    ],
)
def test_status_warns_while_calls_keep_failing(code: int, seconds: float, successes_between: int, warns: bool) -> None:
    async def main(runtime: Runtime) -> None:
        failing, call_count = FailingCalls(runtime.clock), 0
        for _ in range(5):
            await runtime.clock.sleep(seconds)
            call_count += 1 + successes_between
            failing.record("Query", code, seconds, call_count)
        messages = [warning.message for warning in failing.warnings(call_count)]
        assert [f"Query with code {code}" in message for message in messages] == [True] * warns
        await runtime.clock.sleep(GAP_S_MAX + 1)
        assert not failing.warnings(call_count)

    run(main)


def test_alert_has_the_same_codes() -> None:
    (rule,) = [rule for rule in RULES if rule["alert"] == "ElanusInternalErrors"]
    assert f'code=~"{"|".join(map(str, SERVER_FAULTS))}"' in rule["expr"]


def test_skewed_clock_is_named_even_if_it_is_the_coordinators() -> None:
    records = {node_id: NodeRecord(role="query", node_id=node_id) for node_id in range(4)}

    def list_messages(*offsets: tuple[int, int]) -> list[str]:
        by_node = {node_id: ClockOffset(*offset) for node_id, offset in enumerate(offsets)}
        return [warning.message.partition(" those")[0] for warning in warn_of_clocks(by_node, records)]

    assert list_messages((0, 0), (0, 0), (5000, 5000)) == ["query 2: its clock is 5.0 s ahead of"]
    assert list_messages((0, 0), (5000, 5000), (5000, 5000)) == ["query 0: its clock is 5.0 s behind"]
    assert list_messages((0, 0), (0, 0), (-1900, 0), (0, 1900)) == [], "a slow reply is no skew"
