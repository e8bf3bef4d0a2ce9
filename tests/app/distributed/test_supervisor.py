"""When a child process exits, the supervisor restarts it or reports why that cannot help."""

from __future__ import annotations

import asyncio
import signal
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from elanus.app.config.settings import SettingsError
from elanus.app.config.store_urls import StoreUrlError
from elanus.app.distributed import supervisor
from elanus.app.distributed.supervisor import Child, Plan, children, holds_sockets, supervise
from elanus.app.exit_codes import EXIT_IN_USE
from elanus.app.server.cluster_id import ForeignStoreError, MovedError
from elanus.app.server.serve import ERROR_PREFIX, EXIT_FAILED, EXIT_WRONG_SETTINGS, exit_code
from elanus.base.errors import CorruptedError, ElanusError, InUseError, StorageError, UnavailableError
from elanus.meta.etcd_maintenance import UnsafeEtcdError
from elanus.objects.conditional_put_check import UnsafeStoreError
from elanus.objects.remote import MissingLibraryError, StoreRefusesError
from tests.support.servers import elanus
from tests.support.waiting import WAIT_S_MAX

ANNOUNCES = "print('Elanus query 1', flush=True);"


LASTING = (
    *(SettingsError, StoreUrlError, MissingLibraryError, StoreRefusesError),
    *(UnsafeStoreError, UnsafeEtcdError, ForeignStoreError, MovedError),
)


@pytest.mark.parametrize("kind", [*LASTING, InUseError, UnavailableError, StorageError, CorruptedError])
def test_exit_code_distinguishes_permanent_errors(kind: type[ElanusError]) -> None:
    expected = EXIT_WRONG_SETTINGS if kind in LASTING else EXIT_IN_USE if kind is InUseError else EXIT_FAILED
    assert exit_code(kind("")) == expected


def child(program: str, said: list[str]) -> Child:
    return Child("query", "query 1", [sys.executable, "-S", "-c", f"import sys; {program}"], said.append)


def ends(code: int, words: str) -> str:
    return f"print({ERROR_PREFIX + words!r}); sys.exit({code})"


def keep_until_started(one: Child, starts: int) -> None:
    async def play() -> None:
        keeping = asyncio.create_task(one.keep())
        while one.starts < starts:
            await asyncio.wait((keeping,), timeout=0.01)
            if keeping.done():
                break
        await one.stop()
        await keeping

    asyncio.run(asyncio.wait_for(play(), WAIT_S_MAX))


def test_misconfigured_child_stops_supervisor_with_its_message() -> None:
    output: list[str] = []
    one = child(ends(EXIT_WRONG_SETTINGS, "no such library"), output)
    with pytest.raises(SettingsError, match=r"^no such library$"):
        keep_until_started(one, 2)
    assert one.starts == 1 and output == []


def test_misconfigured_child_stops_the_other_children(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    output: list[str] = []
    lasting = child(ANNOUNCES + "sys.stdin.read()", output)
    refusing = child(ends(EXIT_WRONG_SETTINGS, "no such library"), output)
    monkeypatch.setattr(supervisor, "children", lambda plan, print_line: [lasting, refusing])
    plan = Plan({"query": 2}, "etcd://a/b", "file:///c", tmp_path, 0)
    with pytest.raises(SettingsError, match=r"^no such library$"):
        asyncio.run(asyncio.wait_for(supervise(plan, output.append), WAIT_S_MAX))
    assert lasting.starts == refusing.starts == 1
    assert lasting._process is not None and lasting._process.returncode == -signal.SIGTERM


@pytest.mark.slow
def test_role_reports_startup_error_to_supervisor(tmp_path: Path) -> None:
    ended = elanus("run", "query", "--supervised", "--meta", "nothing://a/b", "--store", f"file://{tmp_path}")
    assert (ended.returncode, ended.stderr) == (EXIT_WRONG_SETTINGS, "")
    assert ended.stdout.startswith(ERROR_PREFIX + "nothing://a/b: "), ended.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    [
        ends(EXIT_FAILED, "etcd does not answer"),
        ANNOUNCES + ends(EXIT_WRONG_SETTINGS, "etcd does not answer"),
    ],
    ids=["what may pass", "what was right before"],
)
def test_child_with_transient_error_is_restarted(program: str) -> None:
    output: list[str] = []
    one = child(program, output)
    keep_until_started(one, 2)
    assert "query 1: etcd does not answer; starting again in 0.2 s\n" in output


@pytest.mark.slow
def test_child_that_exits_silently_is_restarted() -> None:
    output: list[str] = []
    keep_until_started(child("sys.exit(7)", output), 2)
    assert output[0] == "query 1: ended with code 7; starting again in 0.2 s\n"


def test_all_roles_but_proxies_use_unix_sockets_when_configured(tmp_path: Path) -> None:
    plan = Plan({"query": 2, "proxy": 1}, "etcd://a/b", "file:///c", tmp_path, 0, sockets=tmp_path / "sockets")
    words = [" ".join(one.command) for one in children(plan, str)]
    assert [f"cluster.unix_path={tmp_path}/sockets/query-{number}" in words[number - 1] for number in (1, 2)] == [
        True
    ] * 2
    assert "unix_path" not in words[2]
    assert not any("unix_path" in " ".join(one.command) for one in children(replace(plan, sockets=None), str))


def test_directory_path_too_long_for_sockets_is_detected(tmp_path: Path) -> None:
    assert holds_sockets(tmp_path / "sockets") and holds_sockets(tmp_path / "sockets")
    assert not list((tmp_path / "sockets").iterdir())
    assert not holds_sockets(tmp_path / ("x" * 200))
