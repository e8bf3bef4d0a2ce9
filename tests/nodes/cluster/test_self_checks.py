"""What a process's checks count as a failure."""

from __future__ import annotations

from typing import Any, cast

import pytest

from elanus.base.errors import DiskFullError, ElanusError, OverloadedError, StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.model.fitness import STORE, Check
from elanus.nodes.cluster.self_checks import SelfChecks
from elanus.nodes.cluster.verdicts import judge_alone
from elanus.objects.store import RequestListener
from elanus.testing.fakes.virtual_time import run

LEASE_S = 15.0


class Store:
    """Answers a probe after `delay_s`, or with `error`."""

    listener: RequestListener

    def __init__(self, runtime: Runtime) -> None:
        self._clock = runtime.clock
        self.delay_s = 0.0
        self.error: ElanusError | None = None
        self.request_count = 0
        self.checks = SelfChecks(runtime, LEASE_S)
        self.checks.add_store(cast("Any", self), writes=False)

    def watch_requests(self, listener: RequestListener) -> None:
        self.listener = listener

    async def stat(self, key: str) -> None:
        self.request_count += 1
        await self._clock.sleep(self.delay_s)
        if self.error is not None:
            raise self.error.copy()

    @property
    def is_unfit(self) -> bool:
        return bool(judge_alone(1, self.checks.list_results()))


@pytest.mark.parametrize(
    ("delay_s", "error", "is_unfit"),
    [
        (0.0, None, False),
        (0.45 * LEASE_S, None, False),
        (0.0, OverloadedError("busy"), False),
        (0.0, DiskFullError("full"), False),
        (0.0, StorageError("refused"), True),
        (1e9, None, True),
    ],
)
def test_failed_calls_start_a_probe_and_the_probe_decides(delay_s: float, error: Any, is_unfit: bool) -> None:
    async def main(runtime: Runtime) -> None:
        store = Store(runtime)
        store.delay_s, store.error = delay_s, error
        await runtime.clock.sleep(10 * LEASE_S)
        assert store.request_count == 0
        for second in range(round(1.2 * LEASE_S)):
            assert second >= LEASE_S or not store.is_unfit
            store.listener(is_write=False, has_failed=True)
            await runtime.clock.sleep(1)
        assert store.is_unfit == is_unfit
        store.delay_s, store.error = 0.0, None
        await runtime.clock.sleep(2 * LEASE_S)
        request_count = store.request_count
        await runtime.clock.sleep(10 * LEASE_S)
        assert not store.checks.list_results() and store.request_count == request_count

    run(main)


def test_probe_that_is_queued_behind_successful_calls_does_not_fail() -> None:
    async def main(runtime: Runtime) -> None:
        store = Store(runtime)
        store.delay_s = 1e9
        store.checks.set_suspects([Check(STORE)])
        for _ in range(round(3 * LEASE_S)):
            store.listener(is_write=False, has_failed=False)
            await runtime.clock.sleep(1)
        assert store.request_count > 3 and not store.checks.list_results()

    run(main)


@pytest.mark.parametrize(("on_s", "is_unfit"), [(3, False), (8, True)])
def test_failure_that_is_on_and_off_counts_if_it_fills_most_of_two_leases(on_s: int, is_unfit: bool) -> None:
    async def main(runtime: Runtime) -> None:
        store, has_been_unfit = Store(runtime), False
        store.checks.doubt_storage()
        for second in range(round(6 * LEASE_S)):
            store.error = StorageError("refused") if second % 10 < on_s else None
            await runtime.clock.sleep(1)
            has_been_unfit |= store.is_unfit
        assert has_been_unfit == is_unfit

    run(main)
