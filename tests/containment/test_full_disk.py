"""On a full disk the server starts, reads, deletes and drops, and its health says that writes are refused."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from elanus.app.server.disk_reserve import SLICE_BYTES, SLICE_COUNT, DiskReserve
from elanus.base.errors import DiskFullError
from elanus.base.limits import MIB
from elanus.base.platform import SYSTEM
from elanus.testing.client import Client, rows
from tests.containment.directories import C_IDS, Served, Template, flip, problems, run_command, serve
from tests.nodes.node_calls import refused
from tests.support.servers import LocalServer


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    mount = ["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", tmp_path]
    if not shutil.which("mount") or subprocess.run(mount, capture_output=True).returncode:
        pytest.skip("needs the right to mount a tmpfs")
    yield tmp_path
    subprocess.run(["umount", "--lazy", tmp_path], check=True)


def fill_disk(disk: Path) -> None:
    with suppress(OSError), (disk / "filler").open("ab", buffering=0) as file:
        while True:
            file.write(bytes(MIB))
    assert shutil.disk_usage(disk).free == 0


@pytest.mark.slow
def test_full_disk_has_a_way_out(template: Template, small_disk: Path) -> None:
    directory = template.copy(small_disk)

    async def delete(served: Served) -> None:
        fill_disk(small_disk)
        await refused(Client(served).insert(rows([6000])), DiskFullError)
        await Client(served).delete_ids([5000])

    async def drop(served: Served) -> None:
        assert await Client(served).ids() == C_IDS[:-1]
        assert (await served.server.degraded())[-1].startswith("writes refused")
        fill_disk(small_disk)
        await Client(served).drop()
        while (directory / template.files["vectors"]).exists():
            await served.sleep(0.1)

    serve(directory, delete, free_bytes_min=4 * MIB)
    fill_disk(small_disk)
    serve(directory, drop, free_bytes_min=4 * MIB)


def test_reserve_is_released_slice_by_slice_and_restored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    free_bytes = 100 * MIB
    monkeypatch.setattr(SYSTEM, "free_bytes", lambda _: free_bytes)

    def stored_bytes() -> int:
        return sum(map(os.path.getsize, tmp_path.glob("reserve/*")))

    reserve = DiskReserve(str(tmp_path))
    reserve.refill()
    assert not reserve.free_space()
    assert reserve.held_bytes == stored_bytes() == SLICE_COUNT * SLICE_BYTES
    free_bytes = 0
    for left in (*reversed(range(SLICE_COUNT)), 0):
        assert reserve.free_space()
        reserve.refill()
        assert reserve.held_bytes == DiskReserve(str(tmp_path)).held_bytes == stored_bytes() == left * SLICE_BYTES
    free_bytes = 100 * MIB
    reserve.refill()
    assert stored_bytes() == SLICE_COUNT * SLICE_BYTES


@pytest.mark.extended
def test_degraded_server_answers_200_and_says_why(
    template: Template, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = template.copy(tmp_path)
    flags = ("--metrics-port", "0", "--set", f"storage.free_bytes_min={2**60}", "--set", "log.pchannel_count=1")
    server = LocalServer(directory, *flags).wait_ready()
    try:
        flip(directory / template.files["vectors"])
        key = template.files["vectors"].removeprefix("objects/")
        assert [problem["path"] for problem in problems(capsys, server.uri)] == [key]
        with urllib.request.urlopen(f"http://127.0.0.1:{server.announcement.rpartition(' ')[2]}/healthz") as response:
            status, health = response.status, response.read().decode()
        code, text = run_command(capsys, "status", server.uri)
        assert (status, code) == (200, 0)
        for output in (health, text):
            assert f"quarantined: collection default.c: {key}" in output and "writes refused: disk limit" in output
        assert json.loads(run_command(capsys, "status", server.uri, "--json")[1])["health"] == "degraded"
        assert run_command(capsys, "check", directory)[0] == 3
    finally:
        assert server.stop() == 0
