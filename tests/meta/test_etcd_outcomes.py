"""The store reports each transaction's true outcome, even when etcd's response is wrong, missing or stale."""

from __future__ import annotations

import asyncio
import socket
from functools import partial
from pathlib import Path

import pytest

from elanus.base.errors import DiskFullError, OutcomeUnknownError, UnavailableError
from elanus.base.limits import KIB
from elanus.base.runtime.backoff import Backoff
from elanus.base.runtime.retry import retry
from elanus.meta.etcd import EtcdMetaStore, open_etcd
from elanus.meta.etcd_client import Options
from elanus.meta.store import Delete, Put, absent, unchanged
from elanus.testing.conformance.meta import keys, put
from elanus.testing.fault_proxy import CALM, FaultProxy, Outage
from tests.meta.etcd_worlds import Harness, fresh, play
from tests.support.services import Service, start_etcd, start_etcd_members

pytestmark = pytest.mark.extended

VALUE = b"x" * 16 * KIB
SMALL = ("--quota-backend-bytes", str(8 * 1024 * KIB), "--unsafe-no-fsync")
"""Flags for an etcd with a small quota."""


async def fill(store: EtcdMetaStore, who: str, told: dict[str, bool]) -> None:
    """Create keys until etcd is full, recording whether the store reports each as stored."""
    for number in range(10_000):
        key = f"{who}/{number}"
        try:
            told[key] = (await store.transact((absent(key),), (Put(key, VALUE),))).succeeded
        except DiskFullError as error:
            assert "quota-backend-bytes" in error.message, "it says what to do"
            told[key] = False
            return


def test_disk_full_is_reported_only_for_unstored_keys(tmp_path: Path) -> None:
    """etcd executes and then rejects the first transaction over its quota, and those in flight with it."""
    service = start_etcd(tmp_path, *SMALL)

    async def scenario(harness: Harness) -> None:
        store, message = harness.store, dict[str, bool]()
        await asyncio.gather(*(fill(store, f"w{number}", message) for number in range(16)))
        assert sorted(key for key, is_stored in message.items() if is_stored) == await keys(store, "w")
        assert not all(message.values())
        assert (await store.transact((), (Delete("w0/0"),))).succeeded, "there is room for deletes"

    try:
        play(fresh(service), scenario)
    finally:
        service.kill()


def test_rejected_retry_does_not_hide_successful_first_attempt(tmp_path: Path) -> None:
    """The first attempt's reply is lost; then etcd fills up and rejects the retry."""
    service = start_etcd(tmp_path, *SMALL)

    async def scenario(harness: Harness) -> None:
        front = FaultProxy()
        front.behind = ("127.0.0.1", service.port)
        await front.start()
        options = Options(endpoints=(front.address,), prefix="behind")
        store = await open_etcd(harness.runtime, options)
        await put(store, "warm")
        front.meet(Outage(reply_lost=1.0))
        call = asyncio.ensure_future(store.transact((absent("once"),), (Put("once", b"1"),)))
        await fill(harness.store, "w", {})
        front.meet(CALM)
        assert (await call).succeeded
        assert await keys(store, "once") == ["once"]
        await store.close()
        await front.close()

    try:
        play(fresh(service), scenario)
    finally:
        service.kill()


def test_member_without_quorum_confirms_nothing(tmp_path: Path) -> None:
    """The member takes three seconds to notice that the others are gone, and serves local reads until then."""
    members = start_etcd_members(tmp_path, 3, "--election-timeout", "3000", "--unsafe-no-fsync")
    *others, last = members

    async def scenario(harness: Harness) -> None:
        store = harness.store
        revision = await put(store, "owner", b"1")
        mine = unchanged("owner", revision)
        assert (await store.transact((mine,), ())).succeeded
        assert not (await store.transact((absent("owner"),), ())).succeeded
        for member in others:
            member.pause()
        request = [store.transact((mine,), ()), store.transact((), ()), store.get("owner"), store.snapshot("")]
        for response in await asyncio.gather(*request, return_exceptions=True):
            assert isinstance(response, UnavailableError), response
        for member in others:
            member.resume()
        # An election can take several rounds of up to six seconds, which is longer than a read waits.
        confirm = partial(store.transact, (mine,), ())
        pauses = Backoff(harness.runtime.random, 0.1, 1.0)
        assert (await retry(harness.runtime.clock, confirm, pauses, on=UnavailableError)).succeeded

    try:
        play(fresh(last), scenario)
    finally:
        for member in members:
            member.kill()


def test_delete_without_reply_has_unknown_outcome(own_etcd: Service) -> None:
    async def scenario(harness: Harness) -> None:
        store = harness.store
        await put(store, "a")
        own_etcd.pause()
        with pytest.raises(OutcomeUnknownError):
            await store.transact((), (Delete("a"),))
        own_etcd.resume()

    play(fresh(own_etcd), scenario)


@pytest.mark.parametrize("variable", ["grpc_proxy", "https_proxy", "http_proxy"])
def test_local_etcd_bypasses_http_proxy(etcd: Service, monkeypatch: pytest.MonkeyPatch, variable: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        monkeypatch.setenv(variable, "http://{}:{}".format(*proxy.getsockname()))

        async def scenario(harness: Harness) -> None:
            await put(harness.store, "a")

        play(fresh(etcd), scenario)
        proxy.settimeout(0)
        with pytest.raises(BlockingIOError):
            proxy.accept()
