"""The way to providers: one POST at a time, on threads of its own, over connections that are kept.

A redirect is an answer, never followed: it would lead past what the operator allows. Proxies are those of the usual
variables (https_proxy, no_proxy).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Any, Final, Generic, NamedTuple, TypeAlias, TypeVar
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

import msgspec

from elanus.base.limits import KIB, MIB
from elanus.base.loopback import is_loopback
from elanus.base.runtime.interfaces import Clock
from elanus.base.runtime.thread_pools import ThreadPool

T = TypeVar("T")

ANSWER_BYTES_MAX: Final = 64 * MIB
_PIECE_BYTES: Final = 256 * KIB
_CONNECT_S_MAX: Final = 10.0


Sign: TypeAlias = Callable[[str, bytes], Mapping[str, str]]
"""Headers that depend on the address and body of a call, or have to be fetched for it; made on its thread."""


class Post(NamedTuple):
    """What is sent: `body` as JSON."""

    url: str
    headers: Mapping[str, str]
    body: object
    sign: Sign | None = None


class HttpAnswer(NamedTuple, Generic[T]):
    """What came of it. `status` 0: there was no answer, for the reason that `text` gives. `value`: what was read from
    an answer of 200; `text`: the body of any other."""

    status: int
    value: T | None = None
    text: str = ""
    retry_after: str = ""


class HttpListener:
    """Sends from any event loop. `threads`: posts under way at once."""

    def __init__(self, clock: Clock, threads: int) -> None:
        self._clock = clock
        self._threads = ThreadPool("models", threads)
        self._connections = threads
        self._managers: dict[str, Any] = {}

    async def post(self, post: Post, within_s: float, read: Callable[[bytes], T]) -> HttpAnswer[T]:
        """The answer, if it comes within that time of the call's being sent. `read` makes of its body what is wanted,
        on the thread; what it raises is raised here."""
        return await self._threads.run(self._post, post, within_s, read)

    def _post(self, post: Post, within_s: float, read: Callable[[bytes], T]) -> HttpAnswer[T]:
        import urllib3

        timeout = urllib3.Timeout(connect=min(within_s, _CONNECT_S_MAX), read=within_s)
        body = msgspec.json.encode(post.body)
        headers = {"Content-Type": "application/json", **post.headers}
        if post.sign is not None:
            headers |= post.sign(post.url, body)
        # From here on, as the library's first import or a token that is fetched is no fault of the provider.
        deadline_s = self._clock.monotonic_s() + within_s
        try:
            response = self._manager(post.url).request(
                "POST",
                post.url,
                body=body,
                headers=headers,
                timeout=timeout,
                retries=False,
                redirect=False,
                preload_content=False,
            )
            answer = self._body(response, deadline_s)
        except urllib3.exceptions.HTTPError as error:
            return HttpAnswer(0, text=_reason(error))
        if response.status != HTTPStatus.OK:
            retry_after = response.headers.get("Retry-After", "")
            return HttpAnswer(response.status, None, answer.decode(errors="replace"), retry_after)
        return HttpAnswer(response.status, read(answer))

    def _body(self, response: Any, deadline_s: float) -> bytes:
        """All of it; the connection is kept where it ended well. Read as it comes: each wait has a time-out, and all
        together have the deadline."""
        import urllib3

        pieces: list[bytes] = []
        size = 0
        while piece := response.read1(_PIECE_BYTES):
            pieces.append(piece)
            size += len(piece)
            if size > ANSWER_BYTES_MAX or self._clock.monotonic_s() > deadline_s:
                response.close()
                raise urllib3.exceptions.HTTPError("the answer is too long" if size > ANSWER_BYTES_MAX else "too slow")
        response.release_conn()
        return b"".join(pieces)

    def _manager(self, url: str) -> Any:
        """The connections to use for the address: through a proxy, where the variables say so."""
        import urllib3

        parts = urlsplit(url)
        host = parts.hostname or ""
        proxy = "" if is_loopback(host) or proxy_bypass(host) else getproxies().get(parts.scheme, "")
        if proxy not in self._managers:
            size = self._connections
            manager = urllib3.ProxyManager(proxy, maxsize=size) if proxy else urllib3.PoolManager(maxsize=size)
            self._managers[proxy] = manager
        return self._managers[proxy]


def _reason(error: Exception) -> str:
    """The last cause, which is what the system said; what urllib3 wraps it in names objects."""
    while (cause := getattr(error, "reason", None) or error.__cause__) is not None and isinstance(cause, Exception):
        error = cause
    return str(error) or type(error).__name__
