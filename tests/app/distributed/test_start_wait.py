"""A starting process waits for its stores, and says so."""

from __future__ import annotations

import asyncio
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from elanus.app.config.settings import SettingsError
from elanus.app.distributed.start_wait import PAUSE_S_MAX, StartWait
from elanus.base.errors import ElanusError, StorageError, UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import LoopTasks
from elanus.base.telemetry.events import Event, Events, Level
from elanus.objects.remote import StoreRefusesError
from elanus.testing.fakes.disk import ForgettingDisk
from elanus.testing.fakes.virtual_time import InlineCompute, SeededRandom, VirtualClock, VirtualLoop
from tests.cluster.clusters import RoleProcess
from tests.support.services import start_etcd
from tests.support.waiting import wait_until

WAIT_S = 100.0


def wait_for(error: ElanusError, available_s: float) -> tuple[object, float, list[Event]]:
    """Wait for a service that raises `error` until `available_s`. Return the outcome, its time and the log."""
    logged: list[Event] = []

    async def main() -> tuple[object, float]:
        clock = VirtualClock()
        runtime = Runtime(clock, SeededRandom(1), LoopTasks(lambda *_: None), InlineCompute(1), ForgettingDisk())
        wait = StartWait(runtime, Events(clock.now_ms, level=Level.WARNING, sink=logged.append), WAIT_S)
        began_s = clock.monotonic_s()

        async def step() -> str:
            if clock.monotonic_s() - began_s < available_s:
                raise error
            return "open"

        (outcome,) = await asyncio.gather(wait.until_available("etcd", step), return_exceptions=True)
        return outcome, clock.monotonic_s() - began_s

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return *runner.run(main()), logged


@pytest.mark.parametrize("error", [UnavailableError("cannot be reached"), StorageError("cannot be reached")])
def test_a_late_service_is_waited_for_and_logged(error: ElanusError) -> None:
    outcome, seconds, logged = wait_for(error, 60.0)
    assert outcome == "open" and 60.0 <= seconds <= 60.0 + PAUSE_S_MAX
    output = {(one.name, one.fields["service"], one.fields["error"]) for one in logged}
    assert output == {("start.waiting", "etcd", "cannot be reached")}


def test_the_wait_is_bounded() -> None:
    outcome, seconds, _ = wait_for(error := UnavailableError("cannot be reached"), 2 * WAIT_S)
    assert outcome is error and WAIT_S <= seconds <= WAIT_S + PAUSE_S_MAX


@pytest.mark.parametrize("error", [StoreRefusesError("wrong credentials"), SettingsError("wrong URL")])
def test_a_permanent_error_is_raised_at_once(error: ElanusError) -> None:
    assert wait_for(error, 60.0) == (error, 0.0, [])


@pytest.mark.extended
def test_a_process_that_starts_before_etcd_joins_once_it_is_up(tmp_path: Path) -> None:
    with ExitStack() as stack:
        etcd = start_etcd(tmp_path)
        stack.callback(etcd.kill)
        etcd.kill()
        command = [sys.executable, "-m", "elanus", "run", "data", "--metrics-port=-1", f"--cache={tmp_path}/cache"]
        command += [f"--meta=etcd://127.0.0.1:{etcd.port}/late", f"--store=file://{tmp_path}/objects"]
        process = RoleProcess("data", command, {}, tmp_path / "data.log")
        stack.callback(process.kill)
        process.start()
        wait_until(lambda: "start.waiting service=etcd" in process.said() or not process.is_alive, process.said)
        assert process.is_alive, process.said()
        etcd.start_again()
        process.wait_ready()
        assert process.stop() == 0
