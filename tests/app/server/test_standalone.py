"""A server with all roles, started and stopped in this process."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from elanus.app.config.settings import AccessSettings, ServerSettings, Settings, StorageSettings
from elanus.app.server.standalone import Standalone


def test_leader_tasks_stop_before_their_stores_close(tmp_path: Path) -> None:
    """Otherwise every shutdown would log failures."""
    running: list[set[str]] = []

    async def main() -> None:
        server = await Standalone.start(
            Settings(storage=StorageSettings(data=str(tmp_path)), server=ServerSettings(port=0, metrics_port=-1))
        )
        close = server.roles.streaming.close

        async def noted_close() -> None:
            running.append(set(server.runtime.tasks.names()))
            await close()

        server.roles.streaming.close = noted_close  # type: ignore[method-assign]
        running.append(set(server.runtime.tasks.names()))
        await server.stop(1.0)

    asyncio.run(main())
    before, at_close = running
    led = {"placement", "background work", "catalog snapshots", "owners of channels"}
    assert led <= before
    assert not led & at_close


@pytest.mark.slow
@pytest.mark.skipif(os.name != "posix", reason="needs POSIX modes")
@pytest.mark.parametrize(("existing_mode", "has_access_control"), [(None, True), (0o755, True), (0o755, False)])
def test_new_data_directory_is_private_and_an_existing_one_keeps_its_mode(
    existing_mode: int | None,
    has_access_control: bool,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("ELANUS_ROOT_PASSWORD", "a password")
    directory = tmp_path / "data"
    if existing_mode is not None:
        directory.mkdir()
        directory.chmod(existing_mode)
    settings = Settings(
        storage=StorageSettings(data=str(directory)),
        server=ServerSettings(port=0, metrics_port=-1),
        access=AccessSettings(enabled=has_access_control),
    )

    async def main() -> None:
        await (await Standalone.start(settings)).stop(0.1)

    asyncio.run(main())
    assert directory.stat().st_mode & 0o777 == (existing_mode or 0o700)
    assert ("directory.not_private" in capfd.readouterr().err) is (existing_mode is not None and has_access_control)
