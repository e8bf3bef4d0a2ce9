"""How a server process reacts when one of its components fails."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

from elanus.app.config.settings import Settings
from elanus.app.server import process as hosting
from elanus.app.server.process import Host
from elanus.base.errors import StorageError
from elanus.base.runtime.core_reservation import LongWork
from tests.support.waiting import WAIT_S_MAX


def test_startup_fails_when_store_dies() -> None:
    """If the object store's sync fails while the WAL opens, startup must not wait forever for a flush."""

    async def main() -> None:
        host = Host(Settings())
        opened = asyncio.Event()

        async def start() -> None:
            opened.set()
            await asyncio.get_running_loop().create_future()

        starting = asyncio.ensure_future(host.unless_failed(start()))
        await opened.wait()
        host.on_failure("object store", StorageError("sync failed"))
        with pytest.raises(StorageError, match="sync failed"):
            await starting
        assert host.failure() == "sync failed"
        await host.close()

    asyncio.run(asyncio.wait_for(main(), WAIT_S_MAX))


def test_background_work_is_throttled_by_searches(monkeypatch: pytest.MonkeyPatch) -> None:
    work = LongWork()
    monkeypatch.setattr(hosting, "LONG_WORK", work)

    async def main() -> None:
        host = Host(Settings())
        for call, threads in (("Insert", 8), ("Search", 7)):
            host.metrics.observe(call, 0, 0.001)
            host._on_beat(0.0)
            assert work.share(8) == threads
        await host.close()

    asyncio.run(main())


@pytest.mark.extended
def test_importing_every_role_loads_no_heavy_library() -> None:
    """Converting an Arrow array imports pandas, so no module may do it at import time. gRPC is needed only by clusters
    and by the gRPC transport.
    """
    code = (
        "import sys, elanus.app.server.embedded_server; print('grpc' in sys.modules);"
        " import elanus.app.distributed.process;"
        "print([name for name in ('pandas', 'pymilvus', 'numba', 'tantivy', 'shapely') if name in sys.modules])"
    )
    message = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert message.stdout.split() == ["False", "[]"]
