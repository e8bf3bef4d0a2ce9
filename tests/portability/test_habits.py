"""Habits of macOS and of some file systems, imitated: shared ports, no CAs, exFAT's inodes, SMB's locks, and sleep."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import sqlite3
import ssl
import stat
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

import certifi
import pytest

from elanus.app.config.settings import ServerSettings
from elanus.app.embedded_endpoint import runtime_directory
from elanus.app.prefork.launch import shared_port
from elanus.app.server import health
from elanus.app.server.bound_files import BoundFiles, StoreBinding
from elanus.app.server.start_checks import check_port_is_free
from elanus.base.errors import InUseError, StorageError
from elanus.base.platform import SYSTEM
from elanus.base.platform.authorities import find_fallback_authorities
from elanus.base.platform.interpreter import python_command
from elanus.base.platform.ports import check_unanswered
from elanus.base.process.subprocess_rpc import RpcSubprocess
from elanus.base.runtime.system import local_files, real_runtime
from elanus.client.endpoint import Endpoint, TlsSettings
from elanus.functions.providers.http import connection_pool
from elanus.http.application import Site
from elanus.http.server import Server
from elanus.http.unix_buffers import BUFFER_BYTES_MIN
from elanus.meta.sqlite import open_sqlite
from tests.base.process.test_subprocess_rpc import CODE
from tests.meta.test_sqlite import run
from tests.support.certificates import Authority
from tests.support.platforms import needs_shared_ports


# --- ports ---
@pytest.fixture
def forwarded_port(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """Yield a port that answers, and that can be bound all the same, as beside Docker's wildcard on macOS."""

    def bind(self: socket.socket, address: tuple[str, int], real: Any = socket.socket.bind) -> None:
        self.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        real(self, address)

    monkeypatch.setattr(socket.socket, "bind", bind)
    with socket.create_server(("127.0.0.1", 0)) as other:
        yield other.getsockname()[1]


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "0.0.0.0"])
def test_a_port_that_answers_is_refused(forwarded_port: int, host: str) -> None:
    with pytest.raises(InUseError, match="in use"):
        check_port_is_free(ServerSettings(host=host, port=forwarded_port))
    with pytest.raises(InUseError, match="choose another --metrics-port"):
        health.bind(host, forwarded_port, "--metrics-port")


@needs_shared_ports
def test_several_processes_refuse_it_too(forwarded_port: int) -> None:
    with pytest.raises(InUseError), shared_port(ServerSettings(port=forwarded_port)):
        pass


def test_a_port_is_free_as_soon_as_its_server_has_closed() -> None:
    with socket.create_server(("127.0.0.1", 0)) as earlier:
        port = earlier.getsockname()[1]
        with pytest.raises(OSError, match="in use"):
            check_unanswered("0.0.0.0", port)
        with socket.create_connection(("127.0.0.1", port)):
            earlier.accept()[0].close()  # It lingers in TIME_WAIT.
    check_unanswered("127.0.0.1", port)


# --- certificate authorities ---
@pytest.mark.slow
def test_certifi_is_trusted_only_where_openssl_has_no_authority(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def set_paths(cafile: str | None, capath: Path) -> None:
        paths = ssl.DefaultVerifyPaths(cafile, str(capath), "SSL_CERT_FILE", "", "SSL_CERT_DIR", "")
        monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: paths)

    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR", "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"):
        monkeypatch.delenv(name, raising=False)
    bundle = str(Authority(tmp_path, "bundled").certificate)
    monkeypatch.setattr(certifi, "where", lambda: bundle)
    (empty := tmp_path / "certs").mkdir()
    for cafile, capath in (("cert.pem", empty), (None, tmp_path)):
        set_paths(cafile, capath)
        assert find_fallback_authorities() is None
    set_paths(None, empty)
    assert [one["subject"] for one in TlsSettings().context.get_ca_certs()] == [((("commonName", "bundled"),),)]
    assert connection_pool("").connection_pool_kw["ca_certs"] == bundle
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "misspelt.pem"))
    assert find_fallback_authorities() is None


# --- exFAT ---
class ReplacedError(Exception):
    """Stands for the end of the process."""


def abort(path: str) -> NoReturn:
    raise ReplacedError(path)


@pytest.fixture
def exfat(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a store's directory, and give each empty file another inode number than it has with content."""

    def provisional(real: Callable[..., os.stat_result]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            found = real(*arguments, **options)
            if found.st_size or not stat.S_ISREG(found.st_mode):
                return found
            fields = {name: getattr(found, name) for name in dir(found) if name.startswith("st_")}
            return SimpleNamespace(**fields | {"st_ino": -found.st_ino})

        return call

    (tmp_path / "wal").mkdir()
    for name in ("stat", "fstat"):
        monkeypatch.setattr(os, name, provisional(getattr(os, name)))
    return tmp_path


def replace(path: Path) -> None:
    path.with_name("copy").write_bytes(path.read_bytes())
    path.with_name("copy").replace(path)


@pytest.mark.parametrize("replaced_at", [None, *range(5)])
def test_a_wal_may_be_renumbered_but_not_replaced(exfat: Path, replaced_at: int | None) -> None:
    binding = StoreBinding(str(exfat), abort)
    with closing(BoundFiles(local_files(), binding).create(f"{exfat}/wal/0")) as file:
        steps = (file.sync, lambda: file.append(b"row"), file.sync, lambda: file.append(b"row"), file.sync)
        for step in steps[:replaced_at]:
            step()
            binding.check()
        if replaced_at is not None:
            replace(exfat / "wal" / "0")
            with pytest.raises(ReplacedError):
                steps[replaced_at]()


@pytest.mark.parametrize("content", [b"", b"a commit"])
def test_an_empty_journal_of_the_catalog_may_be_renumbered_but_not_replaced(exfat: Path, content: bytes) -> None:
    (journal := exfat / "meta.db-wal").touch()
    binding = StoreBinding(str(exfat), abort)
    binding.bind(is_read_only=False)
    journal.write_bytes(content)
    binding.check()
    replace(journal)
    with pytest.raises(ReplacedError):
        binding.check()


# --- places that cannot hold a store ---
def test_locks_that_fail_for_every_file_are_not_reported_as_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    readers = []

    def connect_beside_a_read_lock(path: str, real: Any = sqlite3.connect, **options: Any) -> Any:
        readers.append(reader := real(path, **options))
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM sqlite_schema")
        return real(path, **options)

    monkeypatch.setattr(sqlite3, "connect", connect_beside_a_read_lock)
    with pytest.raises(StorageError, match="nobrl"):
        run(lambda runtime: open_sqlite(runtime, f"{tmp_path}/meta.db"))
    for reader in readers:
        reader.close()
    assert os.listdir(tmp_path) == ["meta.db"]


def test_a_read_only_runtime_directory_names_its_variable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: str, mode: int, real: Any = os.mkdir) -> None:
        if not os.path.exists(path):
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        real(path, mode)

    monkeypatch.setattr(SYSTEM, "socket_path_bytes_max", 1000)
    monkeypatch.setenv("ELANUS_RUNTIME_DIR", str(tmp_path / "run"))
    runtime_directory("/used/before")
    monkeypatch.setattr(os, "mkdir", refuse)
    monkeypatch.setattr(os, "access", lambda *_: False)
    for store in ("/used/before", "/new"):
        with pytest.raises(StorageError, match=r"(?i)read-only.*ELANUS_RUNTIME_DIR"):
            runtime_directory(store)


# --- sockets, children and sleep ---
def test_both_ends_of_a_unix_connection_get_large_buffers(monkeypatch: pytest.MonkeyPatch) -> None:
    made: list[socket.socket] = []

    def begin_small(self: socket.socket, *arguments: Any, real: Any = socket.socket.__init__, **options: Any) -> None:
        real(self, *arguments, **options)
        self.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
        made.append(self)

    async def main(path: str) -> None:
        server = Server(Site(), report=pytest.fail)
        await server.listen_at(path)
        monkeypatch.setattr(socket.socket, "__init__", begin_small)
        with Endpoint(f"unix:{path}").open(None) as client:
            client.setblocking(False)
            await asyncio.get_running_loop().sock_sendall(client, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
            await asyncio.get_running_loop().sock_recv(client, 1)
            sizes = [one.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) for one in made]
        await server.stop(0.0)
        assert len(sizes) == 2 and min(sizes) >= BUFFER_BYTES_MIN

    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        asyncio.run(main(f"{directory}/s"))


@pytest.mark.slow
def test_time_asleep_does_not_count_against_a_subprocess() -> None:
    class SleepingLoop(asyncio.SelectorEventLoop):
        slept_s = 0.0

        def time(self) -> float:
            return super().time() + self.slept_s

    async def main(loop: Any) -> None:
        runtime = real_runtime(lambda *failure: pytest.fail(str(failure)))
        process = RpcSubprocess(runtime, "echo", python_command(CODE), concurrency=2)
        try:
            waiting = asyncio.ensure_future(process.call(b"wait"))
            for _ in range(3):
                await process.call(b"pid")
                loop.slept_s += 9 * 3600
            await process.call(b"release")
            assert await waiting == b"wait"
        finally:
            await runtime.stop_tasks()
            runtime.close()

    with asyncio.Runner(loop_factory=SleepingLoop) as runner:
        runner.run(asyncio.wait_for(main(runner.get_loop()), 28 * 3600))
