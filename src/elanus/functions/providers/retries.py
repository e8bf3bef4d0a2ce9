"""Calls of providers: repeated where that may help, held back while a provider wants it, and told as errors that say
whose turn it is.

All that is asked may be asked twice. Each origin has a line of its own, so that a provider that hangs holds up nobody
but those who want it. Who is told "not before" (429 with Retry-After) speaks for the whole line.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Any, Final, TypeVar

import msgspec

from elanus.base.errors import OverloadedError
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.metrics import METRICS
from elanus.functions.providers.http import HttpAnswer, HttpListener, Post
from elanus.model.errors import FunctionUnavailableError, ProviderRefusedError

T = TypeVar("T")

TRIES_MAX: Final = 4
"""Of a call whose provider does not say when it may be repeated."""
PAUSE_S: Final = 0.5
PAUSE_S_MAX: Final = 4.0
HELD_S_MAX: Final = 60.0
"""A provider that wants no calls for longer is asked again after this."""
LINES_AT_ONCE: Final = 4
"""So many providers may be busy to the full before they take threads from one another."""
_TOLD_MAX: Final = 300
_ANSWERS: Final = METRICS.counter(
    "elanus_model_answers_total",
    "Answers of providers of models, by HTTP status; 0 where none came.",
    ("provider", "status"),
)
_REFUSED_KEY: Final = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)


@dataclass(frozen=True, slots=True)
class Provider:
    """Whom a call is for, as errors name it, and what no error may hold."""

    name: str
    origin: str
    secrets: tuple[str, ...] = field(default=(), repr=False)

    def __str__(self) -> str:
        return f"{self.name} at {self.origin}"


class _Line:
    """Those who call one origin. `resumes_s`: nobody calls before this."""

    def __init__(self, calls_max: int) -> None:
        self.turns = asyncio.Semaphore(calls_max)
        self.users = 0
        self.resumes_s = 0.0


class ProviderCalls:
    """`within_s`: the longest wait for an answer; a call is repeated for so long, too. `calls_max`: calls under way at
    once to one origin."""

    def __init__(self, runtime: Runtime, within_s: float, calls_max: int) -> None:
        self._runtime = runtime
        self._http = HttpListener(runtime.clock, LINES_AT_ONCE * calls_max)
        self._within_s = within_s
        self._calls_max = calls_max
        self._lines: dict[str, _Line] = {}

    async def ask(self, provider: Provider, post: Post, read: Callable[[bytes], T]) -> T:
        """What `read` makes of the answer; a ValueError of it says that it is none. FunctionUnavailableError or
        OverloadedError: the provider may answer later. RequestError: it refuses what was asked."""
        line = self._lines.setdefault(provider.origin, _Line(self._calls_max))
        line.users += 1
        try:
            async with line.turns:
                return await self._repeat(provider, line, post, read)
        finally:
            line.users -= 1
            if not line.users and line.resumes_s <= self._runtime.clock.monotonic_s():
                self._lines.pop(provider.origin, None)

    async def _repeat(self, provider: Provider, line: _Line, post: Post, read: Callable[[bytes], T]) -> T:
        clock = self._runtime.clock
        deadline_s = clock.monotonic_s() + self._within_s
        backoff, tries = Backoff(self._runtime.random, PAUSE_S, PAUSE_S_MAX), 0
        while True:
            while (pause_s := line.resumes_s - clock.monotonic_s()) > 0:
                if line.resumes_s >= deadline_s:
                    raise OverloadedError(f"call service failed, {provider} takes no calls for {pause_s:.0f} s")
                await clock.sleep(pause_s)
            try:
                answer = await self._http.post(post, self._within_s, read)
            except (ValueError, msgspec.MsgspecError) as error:
                raise FunctionUnavailableError(
                    f"call service failed, {provider} gives a wrong answer: {error}"
                ) from None
            _ANSWERS.of(provider.name, str(answer.status)).inc()
            if answer.status == HTTPStatus.OK:
                return answer.value  # type: ignore[return-value]  # `read` has made it
            if not may_pass(answer.status):
                raise ProviderRefusedError(failure(provider, answer))
            pause_s = backoff.next_s()
            asked_s = seconds_until(answer.retry_after, clock.now_ms())
            if asked_s is None:
                tries += 1
            else:
                pause_s = max(pause_s, min(asked_s, HELD_S_MAX))  # some ask for 0, and refuse again
                line.resumes_s = clock.monotonic_s() + pause_s
            if tries == TRIES_MAX or clock.monotonic_s() + pause_s >= deadline_s:
                kind = OverloadedError if answer.status == HTTPStatus.TOO_MANY_REQUESTS else FunctionUnavailableError
                raise kind(failure(provider, answer))
            await clock.sleep(pause_s)


def may_pass(status: int) -> bool:
    """Whether the same call may succeed later: after no answer, too many calls, or a fault of the provider."""
    return status in (0, HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS) or status >= 500


def seconds_until(retry_after: str, now_ms: int) -> float | None:
    """What a header Retry-After asks for: seconds or a date. None where it says neither."""
    try:
        return max(0.0, float(retry_after))
    except ValueError:
        pass
    try:
        return max(0.0, parsedate_to_datetime(retry_after).timestamp() - now_ms / 1000)
    except ValueError:
        return None


def failure(provider: Provider, answer: HttpAnswer[Any]) -> str:
    """What the caller reads. What the provider says of a key may show a part of it, and is left out."""
    if answer.status in _REFUSED_KEY:
        return f"call service failed, {provider} refuses the server's key ({answer.status})"
    said = _message(answer.text)
    for secret in provider.secrets:
        said = said.replace(secret, "***")
    return f"call service failed, {provider}: {f'{answer.status} ' if answer.status else ''}{said[:_TOLD_MAX]}"


def _message(text: str) -> str:
    """The message in an error's body; providers put it under different names."""
    try:
        said: object = msgspec.json.decode(text)
    except msgspec.DecodeError:
        return text
    while isinstance(said, dict):
        said = next((said[name] for name in ("error", "message", "detail") if said.get(name)), text)
    return said if isinstance(said, str) else text


async def in_turns(count: int, at_once: int, ask: Callable[[int], Awaitable[T]]) -> list[T]:
    """`ask(0)` to `ask(count - 1)`, some at once. After an error no more are asked."""
    answers: dict[int, T] = {}
    waiting = list(reversed(range(count)))

    async def work() -> None:
        while waiting:
            number = waiting.pop()
            try:
                answers[number] = await ask(number)
            except BaseException:
                waiting.clear()
                raise

    await asyncio.gather(*(work() for _ in range(min(count, at_once))))
    return [answers[number] for number in range(count)]
