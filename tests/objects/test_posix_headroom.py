"""Large objects leave room on a nearly full disk for the small ones that free space."""

import pytest

from elanus.base.errors import DiskFullError
from elanus.base.runtime.interfaces import Runtime
from elanus.objects.posix import LARGE_OBJECT_BYTES, open_posix
from elanus.testing.fakes.disk import ForgettingDisk
from elanus.testing.fakes.virtual_time import run


def test_large_object_is_refused_before_it_fills_the_disk() -> None:
    async def scenario(runtime: Runtime) -> None:
        store = await open_posix(runtime, "/objects", headroom_bytes=3 * LARGE_OBJECT_BYTES)
        await store.put("fits.arrow", bytes(LARGE_OBJECT_BYTES))
        with pytest.raises(DiskFullError):
            await store.put("refused.arrow", bytes(LARGE_OBJECT_BYTES))
        await store.put("manifest.json", b"small")
        assert await store.list("") == ["fits.arrow", "manifest.json"]

    run(scenario, files=ForgettingDisk(capacity_bytes=4 * LARGE_OBJECT_BYTES))
