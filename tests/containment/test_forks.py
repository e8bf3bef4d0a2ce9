"""A fork's files are hard links, so damage to one of them is damage to both collections."""

from __future__ import annotations

from pathlib import Path

import pytest

from elanus.app.admin.check import check_server
from elanus.model.snapshots import CreateSnapshotRequest, RestoreSnapshotRequest, SnapshotRequest
from elanus.testing.client import Client
from tests.backup.backup_worlds import finished
from tests.containment.directories import C_IDS, Served, Template, flip, problems, run_command, serve

BOTH = ["default.c", "default.fork"]


async def fork(served: Served) -> None:
    await served.proxy.create_snapshot(CreateSnapshotRequest(collection="c", name="s"))
    job_id = await served.proxy.restore_snapshot(RestoreSnapshotRequest(collection="c", name="s", new_name="fork"))
    await finished(served, job_id, "fork")
    await served.proxy.drop_snapshot(SnapshotRequest(collection="c", name="s"))


@pytest.mark.extended
def test_damage_to_a_linked_file_is_reported_and_repaired_in_both(
    template: Template, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = template.copy(tmp_path)
    path = directory / template.files["vectors"]

    async def damage_and_check(served: Served) -> list[str]:
        await fork(served)
        assert path.stat().st_nlink == 2
        flip(path)
        report = await check_server(served.server.roles.proxy.files, lambda *_: None)
        return sorted(problem.collection for problem in report.problems)

    async def ids(served: Served) -> list[list[int]]:
        return [await Client(served, name).ids() for name in ("c", "fork")]

    assert serve(directory, damage_and_check) == BOTH
    assert sorted(problem["collection"] for problem in problems(capsys, directory)) == BOTH
    mistyped = ("--allow-data-loss", "--from-backup", f"{template.backup}-typo")
    assert run_command(capsys, "repair", directory, "--yes", *mistyped)[0] == 2
    code, output = run_command(capsys, "repair", directory, "--yes", "--from-backup", template.backup)
    assert (code, problems(capsys, directory)) == (0, []), output
    assert serve(directory, ids) == [C_IDS, C_IDS]
