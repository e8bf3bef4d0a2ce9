"""Every kind of file of a data directory, with every kind of damage.

In each cell no answer is wrong, the other collection is served or the start names `elanus repair`, `check` names the
file, and `repair` loses only what it announced.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from elanus.base.errors import CorruptedError, QuarantinedError
from elanus.testing.client import Client
from tests.containment.directories import C_IDS, OTHER_IDS, Served, Template, flip, problems, run_command, serve
from tests.containment.stores import ROW_COUNT

DATA = ("scalars", "vectors", "deletes")
DERIVED = ("index", "previous manifest", "checkpoint")
SHARED = ("metadata", "cluster id", "wal")
DAMAGES = ("flipped", "truncated", "missing", "older")
UNDETECTED = {("checkpoint", "missing"), ("checkpoint", "older")}
"""Nothing names a checkpoint, and every start writes a new one."""
QUICK = {("vectors", "flipped"), ("metadata", "missing"), ("wal", "truncated")}
Capture = pytest.CaptureFixture[str]


def cells() -> Iterator[Any]:
    for kind in (*DATA, "manifest", *DERIVED, *SHARED):
        for damage in DAMAGES:
            if (kind, damage) not in UNDETECTED:
                is_quick = (kind, damage) in QUICK
                yield pytest.param(kind, damage, marks=pytest.mark.slow if is_quick else pytest.mark.extended)


def damage_file(template: Template, directory: Path, kind: str, damage: str) -> Path:
    path = directory / template.files[kind]
    if damage == "flipped":
        flip(path, path.read_bytes().rindex(b"other") if kind == "metadata" else None)
    elif damage == "truncated":
        os.truncate(path, path.stat().st_size // 2)
    elif damage == "missing":
        path.unlink()
    else:
        path.write_bytes(template.older[kind])
    return path


async def contents(served: Served) -> tuple[object, object]:
    """Return the ids of `c`, or the reason for its quarantine, and the ids of `other`."""
    try:
        found: object = await Client(served).ids()
    except QuarantinedError as error:
        found = error.message
    return found, await Client(served, "other").ids()


@pytest.mark.extended
@pytest.mark.parametrize(("kind", "damage"), list(cells()))
def test_cell(template: Template, tmp_path: Path, capsys: Capture, kind: str, damage: str) -> None:
    directory = template.copy(tmp_path)
    path = damage_file(template, directory, kind, damage)
    (problem,) = problems(capsys, directory)
    assert path.name in problem["reason"]

    started = Path(shutil.copytree(directory, tmp_path / "started"))
    if kind in SHARED:
        with pytest.raises(CorruptedError, match="elanus repair"):
            serve(started, contents)
    else:
        found, other = serve(started, contents)
        assert other == OTHER_IDS
        assert found == C_IDS if kind in DERIVED else path.name in str(found)

    damaged_bytes = path.read_bytes() if path.exists() else None
    code, output = run_command(capsys, "repair", directory, "--yes", "--from-backup", template.backup)
    if kind == "wal":
        assert code == 1 and "loses: the unflushed writes" in output and "done:" not in output
        code, output = run_command(capsys, "repair", directory, "--yes", "--allow-data-loss")
    assert code == 0 and problems(capsys, directory) == []
    if damaged_bytes is not None:
        assert damaged_bytes in [saved.read_bytes() for saved in directory.glob(f"repaired/**/{path.name}")]
    found, other = serve(directory, contents)
    if kind == "wal":
        assert found in (C_IDS, C_IDS[:-1]) and other in (OTHER_IDS, OTHER_IDS[:-1])
    else:
        assert "loses: nothing" in output and (found, other) == (C_IDS, OTHER_IDS)


@pytest.mark.extended
def test_intact_store_passes_and_is_not_changed(template: Template, tmp_path: Path, capsys: Capture) -> None:
    directory = template.copy(tmp_path)

    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file() and path.name != "LOCK"}

    orphan = (directory / template.files["scalars"]).with_name("vector-999.arrow")
    orphan.write_bytes(b"left behind")
    before = files()
    code, text = run_command(capsys, "check", directory, "--json")
    report = json.loads(text)
    assert (code, report["problems"], report["collection_count"]) == (0, [], 2)
    assert str(orphan.relative_to(directory / "objects")) in report["orphans"]
    assert run_command(capsys, "repair", directory, "--yes")[0] == 0
    assert files() == before


@pytest.mark.slow
def test_rows_are_given_up_only_when_allowed_and_their_keys_listed(
    template: Template, tmp_path: Path, capsys: Capture
) -> None:
    directory = template.copy(tmp_path)
    damage_file(template, directory, "vectors", "flipped")
    for options in (("--yes",), ("--allow-data-loss",), ("--allow-data-loss", "--yes", "--dry-run")):
        code, output = run_command(capsys, "repair", directory, *options)
        assert code == 1 and f"loses: the {ROW_COUNT} rows" in output and not (directory / "repaired").exists()
    assert run_command(capsys, "repair", directory, "--yes", "--allow-data-loss")[0] == 0
    (listed,) = directory.glob("repaired/*/lost-keys-c-*.json")
    assert json.loads(listed.read_text()) == list(range(ROW_COUNT))
    assert serve(directory, contents) == ([5000], OTHER_IDS)


@pytest.mark.slow
def test_torn_last_batch_is_kept_and_reported_until_seen(template: Template, tmp_path: Path, capsys: Capture) -> None:
    directory = template.copy(tmp_path)
    log = directory / template.files["wal"]
    # As after a kill that followed the insert of row 5000.
    log.write_bytes(template.older["wal"])
    (directory / "wal/marks.json").unlink()
    flip(log, log.stat().st_size - 100)
    assert [one["kind"] for one in problems(capsys, directory)] == ["torn_write"]

    async def look(served: Served) -> list[str]:
        assert await contents(served) == (C_IDS[:-1], OTHER_IDS[:-1])
        return [line for line in await served.server.degraded() if line.startswith("torn write")]

    for _ in range(2):
        (line,) = serve(directory, look)
    (copy,) = directory.glob("torn/*")
    assert str(copy) in line and len(copy.read_bytes()) > 100
    assert [one["path"] for one in problems(capsys, directory)] == [str(copy)]
    assert run_command(capsys, "repair", directory, "--yes")[0] == 0
    assert serve(directory, look) == []


@pytest.mark.extended
@pytest.mark.parametrize("damage", ["flipped", "removed"])
def test_metadata_is_not_rebuilt_from_a_damaged_wal(
    template: Template, tmp_path: Path, capsys: Capture, damage: str
) -> None:
    directory = template.copy(tmp_path)
    damage_file(template, directory, "metadata", "truncated")
    if damage == "removed":
        shutil.rmtree(directory / "wal")
    else:
        damage_file(template, directory, "wal", damage)
    assert run_command(capsys, "repair", directory, "--yes", "--allow-data-loss")[0] == 1
    assert not (directory / "repaired").exists()
