"""Provider calls with retries, rate limit handling, and errors that say whether the caller should retry.

All calls are idempotent. Each origin has its own queue, so a provider that hangs delays only its own callers. A 429
with a retry delay, in the Retry-After header or in the body, pauses the whole queue.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from email.utils import parsedate_to_datetime
from functools import partial
from http import HTTPStatus
from typing import Any, Final

import msgspec

from elanus.base.errors import ElanusError, OverloadedError
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.tasks import run_concurrently
from elanus.base.telemetry.metrics import METRICS
from elanus.functions.provider_keys import MASK, list_url_keys
from elanus.functions.providers.http import HttpResult, Post, ProviderHttpClient
from elanus.model.errors import FunctionUnavailableError, ProviderRefusedError

TRIES_MAX: Final = 4
"""Attempts per call if the provider sends no Retry-After."""
PAUSE_S: Final = 0.5
PAUSE_S_MAX: Final = 4.0
RETRY_AFTER_S_MAX: Final = 60.0
"""Upper limit on a Retry-After pause."""
ORIGINS_AT_ONCE: Final = 4
"""Number of providers that can be saturated before they compete for threads."""
_MESSAGE_LENGTH_MAX: Final = 300
_STATUS_HINTS: Final = METRICS.counter(
    "elanus_model_answers_total",
    "Responses from model providers by HTTP status; 0 if there was no response.",
    ("provider", "status"),
)
_REFUSED_KEY: Final = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
_RETRY_DELAY: Final = re.compile(r'"retryDelay"\s*:\s*"(\d+(?:\.\d+)?)s"')
_NO_CREDIT: Final = re.compile(r'"(?:type|code)"\s*:\s*"insufficient_quota"')
"""OpenAI sends this with status 429, though no wait cures it."""
_THROTTLES_WITH_NO_CREDIT: Final = ".aliyuncs.com"
"""Alibaba's servers send the same for a limit on tokens a minute."""


class ProviderTimeoutError(FunctionUnavailableError):
    """A provider has not answered within `models.timeout_s`. It may answer for fewer texts."""


class ProviderLimitError(OverloadedError):
    """A provider has answered with status 429, without saying how long to wait. It may accept fewer texts."""


class ProviderFailedError(FunctionUnavailableError):
    """A provider has answered every attempt with a server error. The cause may be one of the texts."""


@dataclass(frozen=True, slots=True)
class Provider:
    """A provider as error messages name it, and the secrets to redact from them."""

    name: str
    origin: str
    secrets: tuple[str, ...] = field(default=(), repr=False)
    missing_key_text: str = ""
    """What to say if it demands a key, and none was sent."""

    def __str__(self) -> str:
        return f"{self.name} at {self.origin}"


class _OriginQueue:
    """The call queue of one origin. No call starts before `resumes_s`."""

    def __init__(self, calls_max: int) -> None:
        self.turns = asyncio.Semaphore(calls_max)
        self.users = 0
        self.resumes_s = 0.0


class ProviderCalls:
    """Makes provider calls with retries.

    `within_s` is both the response timeout and the retry deadline. `calls_max` limits concurrent calls per origin.
    """

    def __init__(self, runtime: Runtime, within_s: float, calls_max: int) -> None:
        self._runtime = runtime
        self._http = ProviderHttpClient(runtime.clock, ORIGINS_AT_ONCE * calls_max)
        self._within_s = within_s
        self._calls_max = calls_max
        self._lines: dict[str, _OriginQueue] = {}

    async def call[T](self, provider: Provider, post: Post, read: Callable[[bytes], T]) -> T:
        """Send the request and return `read` applied to the response. `read` raises ValueError if it is invalid.

        Raises FunctionUnavailableError or OverloadedError if a retry may succeed, and RequestError if the provider
        rejects the request.
        """
        provider = replace(provider, secrets=(*provider.secrets, *list_url_keys(post.url)))
        line = self._lines.setdefault(provider.origin, _OriginQueue(self._calls_max))
        line.users += 1
        try:
            async with line.turns:
                return await self._post_with_retries(provider, line, post, read)
        finally:
            line.users -= 1
            if not line.users and line.resumes_s <= self._runtime.clock.monotonic_s():
                self._lines.pop(provider.origin, None)

    async def _post_with_retries[T](
        self, provider: Provider, line: _OriginQueue, post: Post, read: Callable[[bytes], T]
    ) -> T:
        clock = self._runtime.clock
        deadline_s = clock.monotonic_s() + self._within_s
        backoff, tries = Backoff(self._runtime.random, PAUSE_S, PAUSE_S_MAX), 0
        while True:
            while (pause_s := line.resumes_s - clock.monotonic_s()) > 0:
                if line.resumes_s >= deadline_s:
                    raise OverloadedError(
                        f"call service failed, {provider} accepts no calls for another {pause_s:.0f} s"
                    )
                await clock.sleep(pause_s)
            try:
                response = await self._http.post(post, self._within_s, read)
            except (ValueError, msgspec.MsgspecError) as error:
                raise FunctionUnavailableError(
                    f"call service failed, {provider} gives a wrong answer: {error}"
                ) from None
            _STATUS_HINTS.of(provider.name, str(response.status)).inc()
            if response.status == HTTPStatus.OK:
                return response.value  # type: ignore[return-value]  # `read` has made it
            if not is_retryable_status(response.status) or _lacks_credit(provider, response):
                refusal = ProviderRefusedError(failure(provider, response))
                refusal.http_status = response.status
                raise refusal
            pause_s = backoff.next_s()
            requested_s = seconds_until(response.retry_after, clock.now_ms())
            if requested_s is None:
                requested_s = _retry_delay_in(response.text)
            if requested_s is None:
                tries += 1
            else:
                pause_s = max(pause_s, min(requested_s, RETRY_AFTER_S_MAX))  # some send 0 and then reject again
                line.resumes_s = clock.monotonic_s() + pause_s
            if tries == TRIES_MAX or clock.monotonic_s() + pause_s >= deadline_s:
                raise self._classify(failure(provider, response), response, names_delay=requested_s is not None)
            await clock.sleep(pause_s)

    def _classify(self, message: str, response: HttpResult[Any], *, names_delay: bool) -> ElanusError:
        """Return the error of a call whose retries have ended with this response."""
        if response.is_late:
            return ProviderTimeoutError(
                f"{message} after {self._within_s:g} s; if the model needs longer, raise the setting models.timeout_s"
            )
        if response.status == HTTPStatus.TOO_MANY_REQUESTS:
            return OverloadedError(message) if names_delay else ProviderLimitError(message)
        if response.status >= HTTPStatus.INTERNAL_SERVER_ERROR and not names_delay:
            return ProviderFailedError(message)
        return FunctionUnavailableError(message)


def is_retryable_status(status: int) -> bool:
    """Return whether a status is retryable: no response, a timeout, a rate limit or a server error."""
    return status in (0, HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS) or status >= 500


def seconds_until(retry_after: str, now_ms: int) -> float | None:
    """Parse a Retry-After header (seconds or a date) into seconds. Return None if it is neither."""
    try:
        return max(0.0, float(retry_after))
    except ValueError:
        pass
    try:
        return max(0.0, parsedate_to_datetime(retry_after).timestamp() - now_ms / 1000)
    except ValueError:
        return None


def _retry_delay_in(body: str) -> float | None:
    """Return the seconds of the `google.rpc.RetryInfo` in an error body, or None if there is none."""
    found = _RETRY_DELAY.search(body)
    return float(found[1]) if found else None


def failure(provider: Provider, response: HttpResult[Any]) -> str:
    """Return the error message for the caller. The body of an auth error is omitted, as it may quote the key."""
    if response.status in _REFUSED_KEY and provider.missing_key_text:
        return f"call service failed, {provider} needs a key ({response.status}): {provider.missing_key_text}"
    if response.status in _REFUSED_KEY:
        return f"call service failed, {provider} refuses the server's key ({response.status})"
    message = _message(response.text)
    for secret in provider.secrets:
        message = message.replace(secret, MASK)
    status = f"{response.status} " if response.status else ""
    return f"call service failed, {provider}: {status}{message[:_MESSAGE_LENGTH_MAX]}"


def _message(text: str) -> str:
    """Extract the message from an error body. Providers use different member names for it."""
    try:
        message: object = msgspec.json.decode(text)
    except msgspec.DecodeError:
        return text
    while isinstance(message, dict):
        message = next((message[name] for name in ("error", "message", "detail") if message.get(name)), text)
    return message if isinstance(message, str) else text


async def run_bounded[T](count: int, at_once: int, call: Callable[[int], Awaitable[T]]) -> list[T]:
    """Run `call(0)` to `call(count - 1)`, at most `at_once` concurrently.

    After an error, no new call starts, and the error is raised when the running calls have ended.
    """
    responses: dict[int, T] = {}

    async def run(number: int) -> None:
        responses[number] = await call(number)

    await run_concurrently((partial(run, number) for number in range(count)), min(count, at_once))
    return [responses[number] for number in range(count)]


def _lacks_credit(provider: Provider, response: HttpResult[Any]) -> bool:
    may_end = bool(response.retry_after) or provider.origin.endswith(_THROTTLES_WITH_NO_CREDIT)
    return not may_end and _NO_CREDIT.search(response.text) is not None
