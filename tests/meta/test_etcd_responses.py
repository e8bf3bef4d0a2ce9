"""How the store handles responses that a real etcd rarely sends."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, cast

import grpc
import pytest

from elanus.base.errors import OutcomeUnknownError, StorageError
from elanus.base.protobuf import integer
from elanus.base.runtime.system import SystemClock, real_runtime
from elanus.meta import etcd
from elanus.meta.etcd_client import Options
from elanus.meta.etcd_wire import LEASE_GRANT
from elanus.meta.follow import follow
from elanus.meta.store import Put


class RefusingChannel:
    """A fake member that grants leases and fails other calls with these messages, repeating the last one."""

    def __init__(self, *words: str) -> None:
        self.words = list(words)
        self.is_closed = False

    def get_state(self) -> grpc.ChannelConnectivity:
        return grpc.ChannelConnectivity.READY

    def unary_unary(self, path: str) -> Any:
        async def response(_request: bytes, **_: Any) -> bytes:
            if path == LEASE_GRANT:
                return integer(2, 7) + integer(3, 10)
            words = self.words.pop(0) if len(self.words) > 1 else self.words[0]
            headers = grpc.aio.Metadata()
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNKNOWN, headers, headers, f"etcdserver: {words}")

        return response

    async def close(self) -> None:
        self.is_closed = True


def play(channel: RefusingChannel, scenario: Callable[[etcd.EtcdMetaStore], Awaitable[None]]) -> None:
    """Run the scenario on a store behind this channel, and close the store."""

    async def main() -> None:
        runtime = real_runtime(lambda *_: None)
        options = Options(endpoints=("refusing",), prefix="p")
        store = etcd.EtcdMetaStore(runtime, options, lambda *_: cast("grpc.aio.Channel", channel))
        await scenario(store)
        await store.close()
        await runtime.stop_tasks()
        runtime.close()

    asyncio.run(main())


def test_store_closes_when_etcd_is_too_busy_to_revoke_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(etcd, "CLOSE_WITHIN_S", 0.0)
    channel = RefusingChannel("too many requests")

    async def scenario(store: etcd.EtcdMetaStore) -> None:
        await store.grant(10.0)

    play(channel, scenario)
    assert channel.is_closed


def test_outcome_is_unknown_if_permission_to_check_it_is_lost() -> None:
    """The first attempt may have been executed, and then the user's role is revoked."""

    async def scenario(store: etcd.EtcdMetaStore) -> None:
        with pytest.raises(OutcomeUnknownError):
            await store.transact((), (Put("a", b"1"),))

    play(RefusingChannel("request timed out", "permission denied"), scenario)


def test_following_keys_survives_overloaded_etcd(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every node follows some keys, and would exit if following failed."""
    monkeypatch.setattr(etcd, "READ_WITHIN_S", 0.0)
    monkeypatch.setattr("elanus.meta.follow.RETRY_DELAY_S", 0.0)

    async def scenario(store: etcd.EtcdMetaStore) -> None:
        with pytest.raises(StorageError, match="permission denied"):
            await anext(follow(SystemClock(), store, "a"))

    play(RefusingChannel("too many requests", "permission denied"), scenario)
