"""Authenticating TLS proxies in a real cluster: revocation while one is paused, and killing processes that share a
port.
"""

from __future__ import annotations

import http.client
import json
import ssl
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from threading import Event
from typing import Any

import psutil
import pytest
from pymilvus import MilvusClient, MilvusException
from pymilvus.client.types import Status

from tests.cluster.local import Up
from tests.support.certificates import Authority
from tests.support.services import pause_process
from tests.support.waiting import wait_until

ROOT = "a-password-of-roots-own"
ADA = "adas-own-password"
REVOKED_S_MAX = 26.0
"""The bound that the security documentation promises."""
READ = {"collectionName": "books", "filter": "id > 0"}


OWN_CONNECTION: dict[str, Any] = {"dedicated": True, "grpc_options": {"grpc.use_local_subchannel_pool": 1}}


@dataclass(frozen=True)
class Guarded:
    """A cluster, and the flags of its proxies."""

    up: Up
    authority: Authority
    flags: tuple[str, ...]

    @property
    def context(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self.authority.certificate)

    def root(self, address: str, **options: Any) -> MilvusClient:
        """Return a client logged in as root."""
        trusted = str(self.authority.certificate)
        return MilvusClient(f"https://{address}", token=f"root:{ROOT}", server_pem_path=trusted, timeout=60, **options)

    def start_proxy(self, *flags: str) -> subprocess.Popen[str]:
        """Start another `elanus run proxy`, which exits when its standard input closes."""
        words = ["run", "proxy", "--meta", self.up.meta, "--store", f"file://{self.up.folder}/objects", "--port", "0"]
        command, pipe = [sys.executable, "-m", "elanus", *words, "--until-eof", *flags], subprocess.PIPE
        return subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True)


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guarded]:
    """Run a cluster with two proxies that require TLS and a password."""
    directory = tmp_path_factory.mktemp("guarded")
    authority = Authority(directory)
    server = authority.issue("server")
    (directory / "password").write_text(f"{ROOT}\n")
    flags = ("--access", "--tls-certificate", str(server.certificate), "--tls-key", str(server.key))
    shape = ["--coordinators", "1", "--streaming", "1", "--query", "1", "--proxies", "2"]
    settings = ["--set", f"access.root_password_file={directory}/password", "--set", "log.pchannel_count=1"]
    up = Up(directory, *flags, *shape, *settings, ready=False)
    try:
        up.wait_for("coordinator 1", "streaming 1", "query 1", "data 1", "proxy 1", "proxy 2")
        yield Guarded(up, authority, flags)
        assert up.end() == 0, up.said()
    finally:
        up.process.kill()


class Reader:
    """A connection of the user ada to one proxy."""

    def __init__(self, address: str, context: ssl.SSLContext) -> None:
        self._connection = http.client.HTTPSConnection(address, timeout=60, context=context)

    def ask(self) -> None:
        """Send the request; the proxy may be paused."""
        headers = {"Authorization": f"Bearer ada:{ADA}"}
        self._connection.request("POST", "/v2/vectordb/entities/query", json.dumps(READ), headers)

    def answer(self) -> tuple[int, Any]:
        """Return the HTTP status and the result, which is None if the request was denied."""
        response = self._connection.getresponse()
        return response.status, json.loads(response.read()).get("data")


@pytest.mark.extended
@pytest.mark.alone
def test_proxy_paused_during_revocation_denies_access(guarded: Guarded) -> None:
    up = guarded.up
    root = guarded.root(up.address("proxy 1"))
    root.create_collection("books", 2, consistency_level="Strong")
    root.insert("books", {"id": 1, "vector": [0, 1]})
    root.create_user("ada", ADA)
    root.create_role("reader")
    root.grant_privilege_v2("reader", "CollectionReadOnly", "books", "default")
    root.grant_role("ada", "reader")
    awake, asleep = (Reader(up.address(name), guarded.context) for name in ("proxy 1", "proxy 2"))
    for reader in (awake, asleep):
        reader.ask()
        status, found = reader.answer()
        assert (status, [row["id"] for row in found]) == (200, [1])

    open_proxy = guarded.start_proxy("--metrics-port", "-1", "--access", "false")
    sleeper = process_of(up, "proxy-2")
    pause_process(sleeper.pid)
    try:
        began_s = time.monotonic()
        root.revoke_role("ada", "reader")
        assert time.monotonic() - began_s <= REVOKED_S_MAX
        awake.ask()
        asleep.ask()
        assert awake.answer() == (403, None)
    finally:
        sleeper.resume()
    assert asleep.answer()[1] is None, "what came while it slept is what it answers first"
    root.close()
    message = open_proxy.communicate(timeout=60)
    assert (open_proxy.returncode, message[0]) == (2, ""), "it does not join"
    assert "access.enabled is false here and true at the cluster's coordinator" in message[1]


def process_of(up: Up, name: str) -> psutil.Process:
    """Return the process whose cache directory has this name."""
    (found,) = (
        one for one in psutil.Process(up.process.pid).children() if f"{up.folder}/cache/{name}" in one.cmdline()
    )
    return found


@pytest.mark.extended
@pytest.mark.alone
def test_killing_processes_that_share_a_port_fails_no_call(guarded: Guarded) -> None:
    with guarded.start_proxy(*guarded.flags, "--processes", "3", "--metrics-port", "0") as proxy:
        (address, metrics_port), *others = (announced(proxy) for _ in range(3))
        assert others == [(address, ""), (address, "")]
        processes = psutil.Process(proxy.pid).children()
        clients = [guarded.root(address, **OWN_CONNECTION)]
        clients[0].create_collection("shelves", 2, consistency_level="Strong")
        while not all(serves(one, address) for one in processes):
            clients.append(guarded.root(address, **OWN_CONNECTION))

        # pymilvus does not retry a reconnection, so all clients finish theirs before the next process is killed.
        for victim in processes[:2]:
            ends = Event()
            with ThreadPoolExecutor(len(clients)) as threads:
                busy = [threads.submit(write_and_read, client, key, victim, ends) for key, client in enumerate(clients)]
                try:
                    victim.kill()
                    again, another = announced(proxy)
                finally:
                    ends.set()
            assert again == address and all(one.result() for one in busy)
            metrics_port = another or metrics_port

        assert names_by_rest(address, guarded.context) >= {"shelves"}

        def read_metrics() -> str:
            with urllib.request.urlopen(f"http://127.0.0.1:{metrics_port}/metrics") as response:
                return str(response.read().decode())

        def shows_all_processes() -> bool:
            page = read_metrics()
            return all(f"elanus_up{label} 1\n" in page for label in ("", '{process="2"}', '{process="3"}'))

        wait_until(shows_all_processes, read_metrics)
        last = psutil.Process(proxy.pid).children()
        message = proxy.communicate(timeout=60)
        assert proxy.returncode == 0 and message[1].count("was ended by signal 9; starting it again") == 2, message
        assert not any(one.is_running() for one in last)


def announced(proxy: subprocess.Popen[str]) -> tuple[str, str]:
    """Return the client address that the next process prints, and its metrics port if it has one."""
    assert proxy.stdout is not None
    address, _, metrics_port = proxy.stdout.readline().strip().partition(" on ")[2].partition(", metrics on port ")
    return address, metrics_port


def serves(process: psutil.Process, address: str) -> bool:
    """Return whether the process has a client connection."""
    port = int(address.rpartition(":")[2])
    found = process.net_connections("tcp4")
    return any(one.laddr.port == port and one.status == psutil.CONN_ESTABLISHED for one in found)


def write_and_read(client: MilvusClient, key: int, victim: psutil.Process, ends: Event) -> int:
    """Repeatedly update and read a row, and return the count. No call may fail, with one exception.

    Linux closes a killed process's connections before its listening socket. A client that reconnects in between reaches
    the victim again and is reset, and pymilvus does not retry a reconnection.
    """
    count = 0
    while not ends.is_set():
        count += 1
        may_reach_victim = victim.is_running()
        try:
            client.upsert("shelves", {"id": key, "vector": [key, count]})
            (row,) = client.query("shelves", ids=[key])
        except MilvusException as error:
            if error.code != Status.CONNECT_FAILED or not may_reach_victim:
                raise
        else:
            assert row["vector"] == [key, count]
    return count


def names_by_rest(address: str, context: ssl.SSLContext) -> set[str]:
    """Return the collections listed by the REST API."""
    headers = {"Authorization": f"Bearer root:{ROOT}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"https://{address}/v2/vectordb/collections/list", b"{}", headers)
    with urllib.request.urlopen(request, context=context) as response:
        return set(json.load(response)["data"])
