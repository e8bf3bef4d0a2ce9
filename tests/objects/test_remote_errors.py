"""A remote store's refusal names its reason, and is retried only if that can help."""

from __future__ import annotations

from http.server import BaseHTTPRequestHandler

import pytest

from elanus.base.errors import StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.objects.conditional_put_check import probe
from elanus.objects.remote import RemoteObjectStore, StoreRefusesError
from elanus.objects.store import delete_all
from tests.objects.slow_s3 import slow_s3
from tests.objects.test_slow_link import play

pytestmark = pytest.mark.slow
PERMANENT = {
    (400, "ExpiredToken"): "ExpiredToken: The reason; renew",
    (403, "RequestTimeTooSkewed"): "RequestTimeTooSkewed.*clock",
    (301, "PermanentRedirect"): "AWS_REGION",
    (404, "NoSuchBucket"): "create the bucket",
    (400, "NeverHeardOf"): "NeverHeardOf: The reason",
    (501, "NotImplemented"): "NotImplemented",
}


def test_only_transient_errors_are_retried() -> None:
    replies: list[tuple[int, str]] = []

    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        for reply, message in PERMANENT.items():
            for call in (store.put("a", b"1"), store.get("a"), store.list("")):
                replies.append(reply)
                with pytest.raises(StoreRefusesError, match=message):
                    await call
        replies.extend([(400, "RequestTimeout"), (503, "SlowDown")])
        await store.put("a", b"1")
        assert await store.list_sizes("") == {"a": 1}
        replies.extend([(500, "InternalError"), (400, "ExpiredToken")])
        with pytest.raises(StorageError, match=r"may or may not be stored.*ExpiredToken"):
            await store.put("b", b"1")

    with slow_s3() as server:
        server.refusal = lambda _: replies.pop(0) if replies else None
        play(server, scenario)


def test_requests_adapt_to_object_lock_and_missing_batch_deletes() -> None:
    def refuse(request: BaseHTTPRequestHandler) -> tuple[int, str] | None:
        if request.command == "PUT" and "x-amz-checksum-sha256" not in request.headers:
            return 400, "InvalidRequest"
        return (501, "NotImplemented") if request.command == "POST" else None

    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        await probe(store, "probe")
        await store.put("a", b"1")
        await delete_all(store, ["a", "b"])
        assert server.objects == {}
        server.refusal = lambda request: (403, "AccessDenied") if request.command == "DELETE" else None
        await probe(store, "tolerated", needs_deletes=False)
        with pytest.raises(StoreRefusesError, match="AccessDenied"):
            await probe(store, "needed")

    with slow_s3() as server:
        server.refusal = refuse
        play(server, scenario)
