"""A remote store's refusal names its reason, and is retried only if that can help."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from elanus.app.config.object_store_urls import open_objects
from elanus.app.config.settings import SettingsError
from elanus.base.errors import StorageError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.runtime.system import real_runtime
from elanus.objects.conditional_put_check import probe
from elanus.objects.remote import RemoteObjectStore, StoreRefusesError, StoreTimeouts
from elanus.objects.store import ObjectInfo, ObjectNotFoundError, ObjectStore, delete_all
from tests.objects.slow_s3 import BUCKET, SlowS3, slow_s3
from tests.objects.test_slow_link import play
from tests.support import certificates

pytestmark = pytest.mark.slow
TIMEOUTS = StoreTimeouts(attempt_s=30)
"""Each refusal is sent once, so a request that timed out on a busy machine would succeed when it is repeated."""
PERMANENT = {
    (400, "ExpiredToken"): "ExpiredToken: The reason; renew",
    (403, "RequestTimeTooSkewed"): "RequestTimeTooSkewed.*clock",
    (301, "PermanentRedirect"): "AWS_REGION",
    (404, "NoSuchBucket"): "create the bucket",
    (409, "BlobArchived"): "BlobArchived.*rehydrate",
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
        play(server, scenario, TIMEOUTS)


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
        play(server, scenario, TIMEOUTS)


@pytest.mark.parametrize("is_probed", [True, False])
@pytest.mark.parametrize(
    "missing_body", ["<Error><Code>NoSuchKey</Code></Error>", '{"error": "no object KEY", "request": "7f3a"}', ""]
)
def test_only_the_store_says_that_an_object_is_missing(missing_body: str, is_probed: bool) -> None:
    outage: list[tuple[int, str]] = []

    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        if is_probed:
            await probe(store, "probe")
        await store.put("dir/empty", b"")
        assert await store.stat("dir/empty") == ObjectInfo("dir/empty", 0)
        for gateway_body in ("404 page not found\n", "<html><h1>Not Found</h1></html>", ""):
            for call, expected in (
                (store.put("dir/a", b"12"), None),
                (store.stat("dir/a"), ObjectInfo("dir/a", 2)),
                (store.get("dir/a"), b"12"),
                (store.list("dir/a"), ["dir/a"]),
                (store.delete("dir/a"), None),
            ):
                outage.append((404, gateway_body))
                assert await call == expected
            assert "p/dir/a" not in server.objects
        server.requests.clear()
        assert await store.stat("dir/b") is None
        is_recognized = "NoSuchKey" in missing_body or (is_probed and missing_body)
        assert len(server.requests) == (1 if is_recognized else 2)
        with pytest.raises(ObjectNotFoundError):
            await store.get("dir/b")

    with slow_s3() as server:
        server.missing_body = missing_body
        server.refusal = lambda _: outage.pop() if outage else None
        play(server, scenario, TIMEOUTS)


def test_probe_does_not_learn_the_wording_of_a_gateway() -> None:
    outage = [(404, "404 page not found")] * 3

    async def scenario(runtime: Runtime, store: RemoteObjectStore) -> None:
        await store.put("a", b"1")
        server.refusal = lambda _: outage.pop() if outage else None
        await store.learn_missing_wording("a")
        outage.append((404, "404 page not found"))
        assert await store.get("a") == b"1"

    with slow_s3() as server:
        server.missing_body = "no such object."
        play(server, scenario, TIMEOUTS)


def open_and_use(
    server: SlowS3, tmp_path: Path, use: Callable[[ObjectStore], Awaitable[object]], **changes: str
) -> None:
    """Open the store as a server does, with keys from a file unless `changes` has others."""
    endpoint = f"http://127.0.0.1:{server.server_port}"
    environment = {"AWS_ENDPOINT_URL": endpoint, "AWS_REGION": "us-east-1", "AWS_CONFIG_FILE": str(tmp_path / "none")}
    environment |= {"AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "credentials"), **changes}
    write_keys(tmp_path, "old")

    async def main() -> None:
        runtime = real_runtime(lambda *_: None)
        try:
            await use(await open_objects(runtime, f"s3://{BUCKET}/p", environment))
        finally:
            await runtime.stop_tasks()
            runtime.close()

    asyncio.run(main())


def write_keys(directory: Path, key_id: str) -> None:
    (directory / "credentials").write_text(f"[default]\naws_access_key_id = {key_id}\naws_secret_access_key = s\n")


def list_all(store: ObjectStore) -> Awaitable[object]:
    return store.list("")


def test_refused_credentials_are_read_again(tmp_path: Path) -> None:
    async def use(store: ObjectStore) -> None:
        server.refusal = lambda request: (400, "ExpiredToken") if "=old/" in request.headers["authorization"] else None
        (tmp_path / "credentials").write_text("[default]\naws_access_key_id = half\n")
        with pytest.raises(StoreRefusesError, match="ExpiredToken"):
            await store.stat("a")
        write_keys(tmp_path, "new")
        await asyncio.gather(*(store.put(key, b"1") for key in "abc"))

    with slow_s3() as server:
        open_and_use(server, tmp_path, use)
        assert len(server.objects) == 3


def test_malformed_endpoints_and_keys_are_named_before_any_request(tmp_path: Path) -> None:
    with slow_s3() as server:
        address = f"127.0.0.1:{server.server_port}"
        for name, value in (
            *(("AWS_ENDPOINT_URL", url) for url in (address, f"http://{address} ", f"http://{address}x", "http://")),
            ("AWS_SESSION_TOKEN", "token\n"),
            ("AWS_SECRET_ACCESS_KEY", "secret\r"),
            ("AWS_REGION", "us-east-1\n"),
        ):
            with pytest.raises(SettingsError, match=name):
                open_and_use(server, tmp_path, list_all, **{name: value})
        assert not server.requests
        server.refusal = lambda request: (501, "NotImplemented") if request.command == "PUT" else None
        with pytest.raises(StoreRefusesError, match="conditional puts"):
            open_and_use(server, tmp_path, list_all)


def test_aws_ca_bundle_applies_and_an_untrusted_certificate_is_named(tmp_path: Path) -> None:
    authority = certificates.Authority(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue("store"))
    with slow_s3() as server:
        server.socket = context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        secure = {"AWS_ENDPOINT_URL": f"https://127.0.0.1:{server.server_port}"}
        open_and_use(server, tmp_path, list_all, AWS_CA_BUNDLE=str(authority.certificate), **secure)
        with pytest.raises(StoreRefusesError, match=r"certificate is not trusted \(UnknownIssuer\).*AWS_CA_BUNDLE"):
            open_and_use(server, tmp_path, list_all, **secure)
        with pytest.raises(SettingsError, match="AWS_CA_BUNDLE"):
            open_and_use(server, tmp_path, list_all, AWS_CA_BUNDLE=str(tmp_path / "none"), **secure)
