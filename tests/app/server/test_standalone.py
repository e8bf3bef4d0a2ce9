"""A server with all roles, started and stopped in this process."""

from __future__ import annotations

import asyncio
from pathlib import Path

from elanus.app.config.settings import ServerSettings, Settings, StorageSettings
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
