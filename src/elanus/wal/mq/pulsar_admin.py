"""Calls to Pulsar's admin REST API: create topics that retain their messages, and truncate them.

A topic retains the messages that its subscriptions have not consumed. So each topic gets a subscription without
consumers, `SUBSCRIPTION`, before its first message, and truncation moves that cursor. Policies that would delete
messages anyway are rejected (`unsafe_retention`).

Requests block threads of their own, so that a slow admin API delays nothing but them.
"""

from __future__ import annotations

import asyncio
import base64
import ssl
import weakref
from http.client import HTTPException
from typing import Any, Final, NamedTuple
from urllib.error import HTTPError
from urllib.parse import quote
from urllib.request import HTTPRedirectHandler, HTTPSHandler, ProxyHandler, Request, build_opener

import msgspec

from elanus.base.errors import ElanusError, StorageError
from elanus.base.platform.authorities import find_fallback_authorities
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.thread_pools import ThreadPool
from elanus.objects.remote import StoreRefusesError
from elanus.wal.mq.client import FirstMessage, Offset, UnsafeTopicError
from elanus.wal.mq.pulsar_settings import PulsarLocation, find_stalling_quota, unsafe_retention

SUBSCRIPTION: Final = "replay"
CALL_WITHIN_S: Final = 30.0
"""Retry deadline, which covers a topic's move between brokers or a broker restart."""
REQUESTS_AT_ONCE: Final = 32
"""Enough for the polls of the default number of channels, with room for an open."""
_REQUEST_S: Final = 15.0
_BACKOFF_S: Final = 0.05
_BACKOFF_MAX_S: Final = 1.0
_TOPIC_POLICIES: Final = ("messageTTL", "backlogQuotaMap", "inactiveTopicPolicies")
_RETRIED: Final = (408, 429)
"""Client error statuses that are temporary: a request timeout, and the broker's rate limit."""
_EARLIEST: Final = {"ledgerId": -1, "entryId": -1}
_CUT: Final = {"cut": "true"}


class _Reply(NamedTuple):
    status: int
    body: Any


class PulsarAdmin:
    """A client of the admin API. Topics are identified by their path, `TENANT/NAMESPACE/TOPIC`."""

    def __init__(self, runtime: Runtime, location: PulsarLocation) -> None:
        """Create the client. Raises StoreRefusesError if a TLS file is missing or invalid."""
        self._runtime = runtime
        self._location = location
        self._opener = build_opener(ProxyHandler({}), _SameRequest(), HTTPSHandler(context=_trust(location)))
        self._threads = ThreadPool("pulsar-admin", REQUESTS_AT_ONCE)
        weakref.finalize(self, self._threads.close)

    async def make_topic(self, topic: str) -> None:
        """Create the topic if needed and check its retention policies. Raises UnsafeTopicError or StorageError."""
        await self.subscribe(topic, is_in_use=False)
        _refuse(topic, await self.unsafe_retention(topic))

    async def subscribe(self, topic: str, *, is_in_use: bool) -> None:
        """Create the topic and its subscription if needed.

        Raises UnsafeTopicError if it has messages and no subscription, unless `is_in_use` says that they are ours.
        """
        stats = await self._stats(topic)
        if stats is None:
            await self._call("PUT", f"persistent/{topic}", but=(409,))
            stats = await self._stats(topic) or {}
        if SUBSCRIPTION in stats.get("cursors", {}):
            return
        has_messages = not str(stats.get("lastConfirmedEntry", ":-1")).endswith(":-1")
        if has_messages and not is_in_use:
            _refuse(topic, f"has messages and no subscription {SUBSCRIPTION} to retain them: use another prefix")
        cursor = f"persistent/{topic}/subscription/{SUBSCRIPTION}"
        await self._call("PUT", cursor, _EARLIEST, but=(409,))
        if has_messages:  # Nothing has retained the earlier ones.
            await self._call("PUT", f"{cursor}/properties", _CUT)

    async def unsafe_retention(self, topic: str) -> str:
        """Return by which policy the topic may lose messages, and what to set; empty if there is none."""
        return unsafe_retention(await self._fetch_policies(topic))

    async def find_harmful_policy(self, topic: str, backlog_bytes: int) -> str:
        """Like `unsafe_retention`, but also name a quota that stops a topic before it retains `backlog_bytes`."""
        policies = await self._fetch_policies(topic)
        return unsafe_retention(policies) or find_stalling_quota(policies, backlog_bytes)

    async def _fetch_policies(self, topic: str) -> dict[str, Any]:
        paths = [f"persistent/{topic}/{policy}?applied=true" for policy in _TOPIC_POLICIES]
        replies = await asyncio.gather(*(self._call("GET", path) for path in paths))
        policies = dict(zip(_TOPIC_POLICIES, (reply.body for reply in replies), strict=True))
        policies["subscriptionExpirationTime"] = await self._expiration_minutes()
        return policies

    async def _expiration_minutes(self) -> int:
        """Return the time after which a subscription without consumers is deleted; 0 for never."""
        found = await self._call("GET", f"namespaces/{self._location.namespace}/subscriptionExpirationTime")
        if found.body is not None:
            return int(found.body)
        # The brokers' default applies, which our user may not be allowed to read.
        brokers = await self._call("GET", "brokers/configuration/runtime", but=(401, 403))
        return int(brokers.body.get("subscriptionExpirationTimeMinutes", 0)) if brokers.status == 200 else 0

    async def beginning(self, topic: str) -> FirstMessage:
        """Return the topic's start. The offset may be the end of a ledger and not a message."""
        offset = await self.first_retained(topic)
        properties = await self._call("GET", f"persistent/{topic}/subscription/{SUBSCRIPTION}/properties")
        return FirstMessage(offset, cut=offset.number > 0 or bool(properties.body))

    async def first_retained(self, topic: str) -> Offset:
        """Return the offset from which no message has been deleted."""
        bounds = await self.bounds(topic)
        if bounds is None:
            raise UnsafeTopicError(f"{topic}: its subscription {SUBSCRIPTION}, which keeps the messages, was deleted")
        return bounds[0]

    async def bounds(self, topic: str) -> tuple[Offset, Offset] | None:
        """See `WatchableTopic`."""
        stats = await self._stats(topic) or {}
        cursor = stats.get("cursors", {}).get(SUBSCRIPTION)
        if cursor is None:
            return None
        return _offset_after(cursor["markDeletePosition"]), _offset_after(stats["lastConfirmedEntry"])

    async def truncate(self, topic: str, before: Offset) -> None:
        """Release the messages before `before`. Pulsar deletes whole ledgers, asynchronously."""
        if before <= await self.first_retained(topic):
            return
        cursor = f"persistent/{topic}/subscription/{SUBSCRIPTION}"
        # Set the flag first: a moved cursor alone can look like that of a new topic.
        await self._call("PUT", f"{cursor}/properties", _CUT)
        await self._call("POST", f"{cursor}/resetcursor", {"ledgerId": before.run, "entryId": before.number})

    async def _stats(self, topic: str) -> dict[str, Any] | None:
        reply = await self._call("GET", f"persistent/{topic}/internalStats", but=(404,))
        return None if reply.status == 404 else reply.body

    async def _call(self, method: str, path: str, body: object = None, *, but: tuple[int, ...] = ()) -> _Reply:
        """Make an idempotent request with retries, and return a reply that succeeded or has a status in `but`.

        Raises StoreRefusesError for a permanent 3xx or 4xx status, and StorageError at the retry deadline.
        """
        url = f"{self._location.admin_url}/admin/v2/{quote(path, safe='/?=')}"
        deadline_s = self._runtime.clock.monotonic_s() + CALL_WITHIN_S
        backoff = Backoff(self._runtime.random, _BACKOFF_S, _BACKOFF_MAX_S)
        while True:
            reply = await self._threads.run(self._request, method, url, body)
            if 200 <= reply.status < 300 or reply.status in but:
                return reply
            if 300 <= reply.status < 500 and reply.status not in _RETRIED:
                raise StoreRefusesError(f"{method} {url}: {reply.status} {reply.body}")
            if self._runtime.clock.monotonic_s() >= deadline_s:
                raise StorageError(f"{method} {url}: {reply.body}")
            await self._runtime.clock.sleep(backoff.next_s())

    def _request(self, method: str, url: str, body: object) -> _Reply:
        """Send one request. Status 0 means that there was no complete response."""
        headers = {"Content-Type": "application/json", **self._identity()}
        request = Request(url, None if body is None else msgspec.json.encode(body), headers, method=method)
        try:
            return self._exchange(request)
        except (OSError, HTTPException) as error:  # includes urllib's own errors, and a truncated response
            if isinstance(getattr(error, "reason", None), ssl.SSLCertVerificationError):
                raise StoreRefusesError(f"{url}: {error}") from None
            return _Reply(0, str(error))

    def _exchange(self, request: Request) -> _Reply:
        try:
            with self._opener.open(request, timeout=_REQUEST_S) as response:
                return _Reply(response.status, _decode(response.read()))
        except HTTPError as error:
            with error:
                return _Reply(error.code, _decode(error.read()) or error.reason)

    def _identity(self) -> dict[str, str]:
        location = self._location
        if token := read_token(self._runtime, location):
            return {"Authorization": f"Bearer {token}"}
        if location.user:
            pair = base64.b64encode(f"{location.user}:{location.password}".encode()).decode()
            return {"Authorization": f"Basic {pair}"}
        return {}


class _SameRequest(HTTPRedirectHandler):
    """Follows a redirect to the broker that owns the topic, keeping the method, body and headers."""

    def redirect_request(
        self, req: Request, fp: object, code: int, msg: str, headers: object, newurl: str
    ) -> Request | None:
        return Request(newurl, req.data, dict(req.headers), method=req.get_method())


def read_token(runtime: Runtime, location: PulsarLocation) -> str:
    """Return the current auth token, or "" if there is none or its file is unreadable. Blocking.

    Never raises, because pulsar-client calls it on threads where an exception would abort the process.
    """
    if not location.token_file:
        return location.token
    try:
        return runtime.files.read(location.token_file).decode().strip()
    except OSError, ElanusError, UnicodeDecodeError:
        return ""


def _offset_after(position: str) -> Offset:
    """Return the offset that follows a position in the admin API's form, `LEDGER:ENTRY`."""
    ledger, _, entry = position.partition(":")
    return Offset(int(ledger), int(entry) + 1)


def _refuse(name: str, reason: str) -> None:
    if reason:
        raise UnsafeTopicError(f"{name}: {reason}")


def _trust(location: PulsarLocation) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=location.authority or find_fallback_authorities())
        context.check_hostname = location.check_host
        if location.certificate:
            context.load_cert_chain(location.certificate, location.private_key or None)
    except OSError as error:
        files = ", ".join(filter(None, (location.authority, location.certificate, location.private_key)))
        raise StoreRefusesError(f"{files}: {error}") from None
    return context


def _decode(text: bytes) -> Any:
    """Decode a JSON response body. Return None for anything else, such as an HTML error page."""
    try:
        return msgspec.json.decode(text) if text else None
    except msgspec.DecodeError:
        return None
