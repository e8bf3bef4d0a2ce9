"""A real data directory with every kind of file, served and repaired in this process."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from elanus.app import cli
from elanus.app.admin.backup import back_up
from elanus.app.config.settings import CompactionSettings, LogSettings, ServerSettings, Settings, StorageSettings
from elanus.app.server.process import Host
from elanus.app.server.standalone import Standalone
from elanus.meta.manifests import Head
from elanus.model.requests import CollectionRequest
from elanus.nodes.protocols.contracts import Frontend
from elanus.objects.posix import open_posix
from elanus.testing.client import Client, rows
from tests.containment.stores import ROW_COUNT

C_IDS = [*range(1, ROW_COUNT), 5000]
OTHER_IDS = [1, 2]


@dataclass
class Served:
    """A running standalone server, as a place for `Client`."""

    server: Standalone

    @property
    def proxy(self) -> Frontend:
        return self.server.roles.proxy

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds / 10)

    async def head(self, name: str) -> Head:
        description = await self.proxy.describe_collection(CollectionRequest(collection=name))
        head = await self.server.roles.coordinator.leader.context.manifests.read(description.virtual_channels[0])
        assert head is not None
        return head


def serve[T](directory: Path, steps: Callable[[Served], Awaitable[T]], **storage: Any) -> T:
    """Start a server on the directory, take the steps and stop it cleanly."""
    settings = Settings(
        server=ServerSettings(host="127.0.0.1", port=0, metrics_port=-1),
        storage=StorageSettings(data=str(directory), **storage),
        log=LogSettings(pchannel_count=1),
        compaction=CompactionSettings(enabled=False),
    )

    async def main() -> T:
        server = await Standalone.start(settings)
        try:
            async with asyncio.timeout(60):
                return await steps(Served(server))
        finally:
            await server.stop(0.0)
            assert not server._host.failure()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Host, "prepare_libraries", lambda _: None)  # It configures the whole process.
        return asyncio.run(main())


@dataclass(frozen=True)
class Template:
    """`files`: by kind, the relative path of a file. `older`: by kind, an earlier file of that kind."""

    folder: Path
    backup: Path
    files: dict[str, str]
    older: dict[str, bytes]

    def copy(self, target: Path) -> Path:
        return Path(shutil.copytree(self.folder, target / "store", ignore=shutil.ignore_patterns("reserve")))


def make_template(root: Path) -> Template:
    """Make a store with `c` (C_IDS: indexed, with a deletion vector and an unflushed row) and `other` (OTHER_IDS)."""
    directory, earlier = root / "store", root / "earlier"

    async def fill(served: Served, name: str, first: int) -> dict[str, str]:
        client = Client(served, name)
        await client.create(index_type="IVF_FLAT")
        await client.insert(rows(range(first, first + ROW_COUNT)))
        await client.flush()
        await client.wait_indexed()
        await client.delete_ids([first])
        await client.flush()
        status = served.server.roles.streaming.status
        while (await status((head := await served.head(name)).manifest.vchannel)).is_sealing:
            await served.sleep(0.1)
        while not (head := await served.head(name)).manifest.deletion_vectors:
            await served.sleep(0.1)
        entry, pointer = head.manifest.segments[0], head.pointer.record
        assert pointer.previous is not None
        refs = {
            "scalars": entry.scalars,
            "vectors": next(iter(entry.vectors.values())),
            "deletes": entry.deletion_vectors[0].file,
            "index": entry.indexes[0].file,
            "manifest": pointer.file,
            "previous manifest": pointer.previous,
        }
        return {kind: f"objects/{ref.key}" for kind, ref in refs.items()}

    async def first_run(served: Served) -> dict[str, str]:
        await Client(served, "other").create()
        await Client(served, "other").insert(rows([1]))
        return await fill(served, "earlier", 7000)

    async def second_run(served: Served) -> dict[str, str]:
        await Client(served, "earlier").drop()
        files = await fill(served, "c", 0)
        stored_files, runtime = served.server.roles.proxy.files, served.server.runtime
        assert stored_files is not None
        await back_up(runtime, stored_files, await open_posix(runtime, str(root / "backup")), lambda _: None)
        return files

    async def third_run(served: Served) -> None:
        await Client(served).insert(rows([5000]))
        older["wal"] = max(directory.glob("wal/*/*.log")).read_bytes()
        await Client(served, "other").insert(rows([2]))

    older_files = serve(directory, first_run)
    shutil.copytree(directory, earlier)
    older = {kind: (earlier / path).read_bytes() for kind, path in older_files.items()}
    older |= {"metadata": (earlier / "meta.db").read_bytes(), "cluster id": b"0123456789abcdef"}
    files = serve(directory, second_run)
    serve(directory, third_run)
    files["wal"] = str(max(directory.glob("wal/*/*.log")).relative_to(directory))
    files["checkpoint"] = str(max(directory.glob("objects/catalog/*")).relative_to(directory))
    return Template(
        directory, root / "backup", files | {"metadata": "meta.db", "cluster id": "objects/cluster.object"}, older
    )


def run_command(capsys: pytest.CaptureFixture[str], *words: object) -> tuple[int, str]:
    """Run `elanus` and return its exit code and standard output."""
    capsys.readouterr()
    code = 0
    try:
        cli.main([str(word) for word in words])
    except SystemExit as end:
        code = int(end.code or 0)
    return code, capsys.readouterr().out


def problems(capsys: pytest.CaptureFixture[str], store: object) -> list[dict[str, Any]]:
    """Return the problems that `elanus check` finds, which its exit code must agree with."""
    code, text = run_command(capsys, "check", store, "--json")
    found: list[dict[str, Any]] = json.loads(text)["problems"]
    assert code == (1 if found else 0)
    return found


def flip(path: Path, offset: int | None = None) -> None:
    """Flip one bit in place, by default in the middle."""
    with path.open("r+b") as file:
        file.seek(path.stat().st_size // 2 if offset is None else offset)
        byte = file.read(1)[0]
        file.seek(-1, 1)
        file.write(bytes([byte ^ 1]))
