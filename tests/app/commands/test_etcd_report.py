"""`elanus status` warns before etcd rejects writes, and the remedy it suggests works."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from elanus.app.commands.etcd_report import MemberReport, query_members, report
from elanus.base.errors import DiskFullError, OutcomeUnknownError
from elanus.base.limits import GIB, MIB
from elanus.base.runtime.system import real_runtime
from elanus.meta.etcd import open_etcd
from elanus.meta.etcd_client import Options
from elanus.meta.etcd_maintenance import EtcdMaintenanceClient, EtcdStatus
from elanus.meta.store import Put
from tests.support.services import free_port, start_etcd
from tests.support.waiting import WAIT_S_MAX

QUOTA_BYTES = 16 * MIB


def run(command: list[str]) -> None:
    subprocess.run(command, check=True, env={**os.environ, "ETCDCTL_API": "3"})


def told(size_bytes: int, used_bytes: int, quota_bytes: int = 0, *alarms: str) -> str:
    return report("h:1", EtcdStatus("3.6.1", 1, size_bytes, used_bytes, quota_bytes, alarms), 2 * GIB).warning


def test_a_warning_comes_before_the_quota_and_fits_the_cause() -> None:
    assert told(GIB, GIB) == ""
    assert told(GIB, GIB, GIB).endswith("(cluster.meta_history_s)")
    assert "defrag" in told(2 * GIB - 1, MIB)
    assert told(GIB, MIB, 4 * GIB) == ""
    assert told(GIB, GIB, 4 * GIB, "memberID:1 alarm:CORRUPT ") == "etcd at h:1 reports memberID:1 alarm:CORRUPT"
    assert "alarm disarm" in told(GIB, MIB, 4 * GIB, "memberID:1 alarm:NOSPACE")


def test_etcd_version_that_can_lose_writes_is_reported() -> None:
    old = EtcdStatus("3.5.1", 1, MIB, MIB, GIB, ())
    assert "h:1: etcd 3.5.1 " in report("h:1", old, GIB).warning


@pytest.mark.extended
def test_suggested_commands_recover_a_full_etcd(tmp_path: Path) -> None:
    if shutil.which("etcdctl") is None:
        pytest.skip("needs etcdctl: apt-get install etcd-client")
    etcd = start_etcd(tmp_path, "--unsafe-no-fsync", f"--quota-backend-bytes={QUOTA_BYTES}")
    address, silent = f"127.0.0.1:{etcd.port}", f"127.0.0.1:{free_port()}"

    async def scenario() -> None:
        runtime = real_runtime(lambda name, error: None)
        options = Options(endpoints=(address,), prefix="p")
        store = await open_etcd(runtime, options)

        async def call() -> MemberReport:
            found, missing = await query_members(runtime, f"etcd://{address},{silent}/p", {}, QUOTA_BYTES, 2.0)
            assert missing == MemberReport(address=silent)
            return found

        assert not (await call()).warning
        with pytest.raises((DiskFullError, OutcomeUnknownError)):
            while True:
                revision = (await store.transact((), [Put("a", b"x" * MIB)])).revision
        async with EtcdMaintenanceClient(runtime, options) as upkeep:  # as the active coordinator does
            await upkeep.compact(revision)
        for command in re.findall(r"`(etcdctl [^`]*)`", (await call()).warning):
            await runtime.compute.run_io(run, shlex.split(command))
        assert not (await call()).warning
        assert (await store.transact((), [Put("a", b"x")])).succeeded
        await store.close()
        await runtime.stop_tasks()
        runtime.close()

    try:
        asyncio.run(asyncio.wait_for(scenario(), WAIT_S_MAX))
    finally:
        etcd.kill()
