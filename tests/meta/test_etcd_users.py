"""etcd authentication: expired tokens, missing permissions and clusters without users."""

from __future__ import annotations

import asyncio

import pytest

from elanus.base.errors import StorageError
from elanus.meta.etcd_client import Options
from elanus.testing.conformance.meta import keys, put
from tests.meta.etcd_worlds import Harness, etcdctl, play
from tests.support.services import Service
from tests.support.waiting import WAIT_S_MAX

pytestmark = pytest.mark.extended


def as_user(service: Service, user: str = "root", password: str = "secret") -> Options:
    return Options(endpoints=(f"127.0.0.1:{service.port}",), prefix="p", user=user, password=password)


def enable_users(service: Service) -> None:
    etcdctl(service, "user", "add", "root:secret")
    etcdctl(service, "user", "grant-role", "root", "root")
    etcdctl(service, "auth", "enable")


def test_valid_credentials_are_required(own_etcd: Service) -> None:
    enable_users(own_etcd)

    async def scenario(harness: Harness) -> None:
        await put(harness.store, "a", b"1")

    play(as_user(own_etcd), scenario)
    for user, password in (("root", "wrong"), ("nobody", "secret"), ("", "")):
        with pytest.raises(StorageError, match="give a user"):
            play(as_user(own_etcd, user, password), scenario)


@pytest.mark.parametrize("what", ["watch", "lease", "write"])
def test_each_operation_renews_an_expired_token(own_etcd: Service, what: str) -> None:
    """Tokens expire when etcd restarts, so the store's first operation afterwards must fetch a new one."""
    enable_users(own_etcd)

    async def scenario(harness: Harness) -> None:
        store = harness.store
        changes = store.watch("w/", await put(store, "a"))
        next_change = asyncio.ensure_future(anext(changes))
        lease = await store.grant(60)
        await asyncio.sleep(0.2)
        await asyncio.to_thread(own_etcd.kill)
        await asyncio.to_thread(own_etcd.start_again)
        if what == "watch":
            await asyncio.to_thread(etcdctl, own_etcd, "--user", "root:secret", "put", "p/meta/w/1", "x")
            assert (await asyncio.wait_for(next_change, WAIT_S_MAX)).events[0].key == "w/1"
        elif what == "lease":
            await store.keep_alive(lease)
        else:
            await put(store, "b")
        next_change.cancel()

    play(as_user(own_etcd), scenario)


def test_missing_watch_permission_is_reported(own_etcd: Service) -> None:
    enable_users(own_etcd)
    etcdctl(own_etcd, "--user", "root:secret", "user", "add", "guest:word")
    etcdctl(own_etcd, "--user", "root:secret", "role", "add", "one")
    etcdctl(own_etcd, "--user", "root:secret", "role", "grant-permission", "one", "readwrite", "p/meta/cluster")
    etcdctl(own_etcd, "--user", "root:secret", "user", "grant-role", "guest", "one")

    async def scenario(harness: Harness) -> None:
        with pytest.raises(StorageError, match="permission denied"):
            await asyncio.wait_for(anext(harness.store.watch("w/", 1)), WAIT_S_MAX)

    play(as_user(own_etcd, "guest", "word"), scenario)


def test_credentials_work_before_and_after_auth_is_enabled(own_etcd: Service) -> None:
    async def scenario(harness: Harness) -> None:
        store = harness.store
        await put(store, "before")
        await asyncio.to_thread(enable_users, own_etcd)
        await put(store, "with")
        await asyncio.to_thread(etcdctl, own_etcd, "--user", "root:secret", "auth", "disable")
        await put(store, "after")
        assert await keys(store) == ["after", "before", "with"]

    play(as_user(own_etcd), scenario)
