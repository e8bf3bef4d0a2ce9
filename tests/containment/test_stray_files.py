"""Files that other programs leave in a store's directories are no damage, and change nothing."""

from __future__ import annotations

from pathlib import Path

import pytest

from elanus.app import cli
from elanus.testing.client import Client
from tests.containment.directories import C_IDS, Served, Template, serve

pytestmark = pytest.mark.slow


def test_a_store_with_stray_files_is_intact_and_opens(template: Template, tmp_path: Path) -> None:
    store = template.copy(tmp_path)
    for directory in [store, *(path for path in store.rglob("*") if path.is_dir())]:
        for name in (
            ".DS_Store",
            "._x",
            "desktop.ini",
            "Thumbs.db",
            "notes (copy).txt",
            "README",
            "@eaDir/a.b",
            "new/a.b",
        ):
            (directory / name).parent.mkdir(exist_ok=True)
            (directory / name).write_text("[.ShellClassInfo]")

    async def use(served: Served) -> None:
        client = Client(served, "c")
        await client.load()
        assert await client.ids() == C_IDS
        await Client(served, "new").create()
        await Client(served, "other").drop()
        await client.flush()
        await client.compact()
        assert (await served.proxy.status_report()).health == "ok"

    for _ in range(2):
        cli.main(["check", str(store)])
        serve(store, use)
    assert list(store.glob("objects/catalog/*.snapshot"))
