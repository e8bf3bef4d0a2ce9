"""No command shows or saves the password of an address."""

from __future__ import annotations

import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from elanus.app.cli import main
from elanus.app.commands.command_table import COMMANDS
from elanus.base.addresses import hide_logins, split_login
from tests.support.servers import LocalServer
from tests.support.services import s3_environment, start_etcd

SECRET = "s3cret-word"
WITHOUT_ADDRESS = {"demo", "settings"}
SUCCEEDING = """
import films.csv --to {server} --yes
import films.csv --to {server} --dry-run
import {server} --to {server} --into copy --yes
search films shark --from {server}
query films --from {server}
explain films shark --from {server}
why-not films 1 shark --from {server}
export films out.parquet --from {server}
backup backups --from {server}
restore backups --to {server} --collection films=restored
history --from {server}
fork films forked --from {server}
check {server}
status {server}
jobs --from {server}
leases films --from {server}
keys list --from {server}
list --from {server}
drop copy --from {server} --yes
import films.csv --to {server} --yes --delete-others
"""
FAILING = """
import films.csv --to {server}
import films.csv --to {server} --yes --metric L2 --analyzer german
import films.csv {server} --to {server}
import {bucket}/films.csv --to {server}
import films.csv --to {server} {server} --jobs
export films {bucket}/films.csv --from {server}
search missing shark --from {server}
tune missing --from {server}
erase films --from {server}
backup {bucket} --from {server}
backups {bucket}
backups {server}
check {bucket}
repair {server}
ui {server} --no-browser
stop {server}
status --meta {etcd}
status --meta etcd://ann:{secret}/{secret}@127.0.0.1/x
balance suspend --meta {etcd}
drain 7 --meta {etcd}
promote missing --meta {etcd} --store {bucket}
demote new --meta {etcd} --store {bucket}
move-log --from store:// --to kafka://ann:{secret}@127.0.0.1/x --meta {etcd} --store {bucket}
rebuild --meta {etcd} --store {bucket}
{server}
"""
SERVERS = """
serve --data {bucket} --port 0 --metrics-port -1
milvus run standalone --data {server}
run proxy --meta {etcd} --store {bucket} --port 0 --metrics-port -1
up --folder cluster --meta {etcd} --store {bucket} --port 0
"""
"""These end their process."""


@pytest.mark.parametrize(
    ("url", "address", "login"),
    [
        ("http://ann:a@b@host:1/db", "http://host:1/db", "ann:a@b"),
        ("https://key@[::1]:1", "https://[::1]:1", "key"),
        ("http://ann:a/b#c@host", "http://host", "ann:a/b#c"),
        ("etcd://ann:1,2@a:1,b:2/x@y", "etcd://a:1,b:2/x@y", "ann:1,2"),
        *((url, url, "") for url in ("etcd://a:1,b:2/x@y", "s3://bucket/a:b@c", "file:///a@b", "http://[::1]:1/@")),
    ],
)
def test_only_the_login_is_removed(url: str, address: str, login: str) -> None:
    assert split_login(url) == (address, login)
    assert hide_logins(f"{url}: ask ann@example.org") == f"{address}: ask ann@example.org"


def test_every_command_is_covered() -> None:
    covered = {line.split()[0] for line in (SUCCEEDING + FAILING + SERVERS).splitlines() if line}
    assert COMMANDS.keys() - covered == WITHOUT_ADDRESS


@pytest.fixture
def etcd_port(tmp_path: Path) -> Iterator[int]:
    etcd = start_etcd(tmp_path)
    yield etcd.port
    etcd.kill()


@pytest.mark.slow
@pytest.mark.extended
def test_no_command_shows_a_password(
    serve: Callable[..., LocalServer],
    etcd_port: int,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (tmp_path / "password").write_text(SECRET)
    server = serve("--access", "--set", f"access.root_password_file={tmp_path / 'password'}")
    for name, value in s3_environment(int(server.address.rpartition(":")[2])).items():  # No call can leave the test.
        monkeypatch.setenv(name, value)
    (work := tmp_path / "work").mkdir()
    monkeypatch.chdir(work)
    Path("films.csv").write_text("id,plot\n1,A shark attacks a town\n")
    addresses = {
        "server": f"http://root:{SECRET}@{server.address}",
        "etcd": f"etcd://ann:{SECRET}@127.0.0.1:{etcd_port}/elanus",
        "bucket": f"s3://ann:{SECRET}@bucket/elanus",
        "secret": SECRET,
    }
    for lines in (SUCCEEDING, FAILING, SERVERS):
        for line in lines.strip().splitlines():
            words, code = shlex.split(line.format(**addresses)), 0
            try:
                if lines is SERVERS:
                    code = subprocess.run([sys.executable, "-m", "elanus", *words], timeout=120).returncode
                else:
                    main(words)
            except SystemExit as ended:
                code = int(ended.code or 0)
            output = "".join(capfd.readouterr())
            assert SECRET not in output, line
            is_expected = bool(code) == (lines is not SUCCEEDING)
            assert is_expected, f"{line}: {output}"
    for path in work.rglob("*"):
        assert SECRET not in str(path)
        assert not path.is_file() or SECRET.encode() not in path.read_bytes(), path
