"""`hedge` returns the first decisive outcome, on time, and leaves no attempt running."""

from __future__ import annotations

from functools import partial
from itertools import product

import pytest

from elanus.base.errors import UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.race import hedge
from elanus.base.runtime.tasks import TaskScope
from elanus.testing.fakes.virtual_time import run

DELAY_S = 2.0
OUTCOMES = (str, UnavailableError, ValueError, TimeoutError)


class Attempts:
    """Makes attempts that end with a result or an error, and counts those that are running."""

    def __init__(self, runtime: Runtime) -> None:
        self._clock = runtime.clock
        self.started = self.running = 0

    async def run(self, seconds: float, outcome: object) -> object:
        self.started += 1
        self.running += 1
        try:
            await self._clock.sleep(seconds)
        finally:
            self.running -= 1
        if isinstance(outcome, Exception):
            raise outcome
        return outcome


@pytest.mark.parametrize("first_s", [1.0, 3.0, 9.0], ids=["on time", "late", "overtaken"])
@pytest.mark.parametrize("refusals", [0, 1])
def test_first_decisive_outcome_counts(first_s: float, refusals: int) -> None:
    async def main(runtime: Runtime) -> None:
        for first_kind, second_kind in product(OUTCOMES, repeat=2):
            first, second, second_s = first_kind("first"), second_kind("second"), 1.5
            hedge_s = min(first_s, DELAY_S * (1 + refusals))
            ends = sorted([(first_s, first), (hedge_s + second_s, second)])
            decisive = [one for one in ends if not isinstance(one[1], UnavailableError)]
            expected_s, expected = decisive[0] if decisive else (ends[1][0], ends[0][1])

            attempts, begun_s = Attempts(runtime), runtime.clock.monotonic_s()
            both = partial(attempts.run, first_s, first), partial(attempts.run, second_s, second)
            may_hedge = iter([False] * refusals + [True]).__next__
            try:
                actual = await hedge(runtime.tasks, both, DELAY_S, (UnavailableError,), may_hedge)
            except OUTCOMES[1:] as error:
                actual = error
            assert actual is expected
            assert runtime.clock.monotonic_s() - begun_s == pytest.approx(expected_s)
            await runtime.clock.sleep(0.01)
            assert not attempts.running
            await runtime.clock.sleep(10 * DELAY_S)
            assert attempts.started == 1 + (hedge_s < expected_s)

    run(main)


@pytest.mark.parametrize("cancel_s", [1.0, 2.0, 2.5, 4.0])
def test_cancelling_the_caller_cancels_both_attempts(cancel_s: float) -> None:
    async def main(runtime: Runtime) -> None:
        attempts = Attempts(runtime)
        both = partial(attempts.run, 3.0, UnavailableError("first")), partial(attempts.run, 100.0, "second")
        with pytest.raises(TimeoutError):
            await runtime.tasks.timeout(cancel_s, hedge(runtime.tasks, both, DELAY_S, (UnavailableError,)))
        await runtime.clock.sleep(2 * DELAY_S)
        assert attempts.started and not attempts.running

    run(main)


def test_first_attempt_needs_no_task() -> None:
    async def main(runtime: Runtime) -> None:
        attempts, ended = Attempts(runtime), TaskScope(runtime.tasks, lambda: None)
        await ended.end()
        both = partial(attempts.run, 3 * DELAY_S, "first"), partial(attempts.run, 0.0, "second")
        assert await hedge(ended, both, DELAY_S, ()) == "first"

    run(main)
