"""The shared retry: which errors it repeats, how long it pauses, and when it gives up."""

from __future__ import annotations

import pytest

from elanus.base.errors import CorruptedError, ElanusError, UnavailableError, is_transient
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.retry import retry
from elanus.testing.fakes.virtual_time import run

GONE = UnavailableError("gone")


@pytest.mark.parametrize(
    ("errors", "deadline_s", "attempts_s", "raised"),
    [
        ([], 0, [0], None),
        ([GONE] * 4, 100, [0, 1, 3, 7, 11], None),
        ([GONE] * 4, 2, [0, 1, 3], UnavailableError),
        ([GONE, CorruptedError("damaged")], 100, [0, 1], CorruptedError),
        ([GONE, KeyError()], 100, [0, 1], KeyError),
    ],
)
def test_retry(errors: list[Exception], deadline_s: float, attempts_s: list[float], raised: type | None) -> None:
    async def main(runtime: Runtime) -> None:
        clock = runtime.clock
        start_s = clock.monotonic_s()
        times_s: list[float] = []
        reported: list[Exception] = []

        async def attempt() -> str:
            times_s.append(clock.monotonic_s() - start_s)
            if len(times_s) <= len(errors):
                raise errors[len(times_s) - 1]
            return "reply"

        call = retry(
            clock,
            attempt,
            Backoff(None, 1, 4),
            on=ElanusError,
            only_if=is_transient,
            deadline_s=start_s + deadline_s,
            report=reported.append,
        )
        if raised is None:
            assert await call == "reply"
        else:
            with pytest.raises(raised):
                await call
        assert times_s == pytest.approx(attempts_s, abs=0.01)
        assert reported == errors[: len(attempts_s) - 1]

    run(main)
