"""Multi-process `elanus serve` on one port: a primary process owns the store, and the others are read workers.

A killed primary is restarted together with its workers, which cannot run without it. A primary that exits by itself has
reported why, and stops all processes.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from elanus.app.config.settings import Settings, SettingsError
from elanus.app.embedded import runtime_folder
from elanus.app.prefork.primary import Hosting, StoreOwner
from elanus.app.prefork.process_pool import KeptProcess, ProcessKeeper
from elanus.app.prefork.read_worker import ReadWorker
from elanus.app.prefork.reuse_port import shared_port
from elanus.app.server.serve import COMPLAINT, Companion, Running, forever, run_and_leave
from elanus.app.server.standalone import Standalone
from elanus.base.errors import StorageError
from elanus.base.limits import MIB
from elanus.base.runtime.system import available_cores

CORES_MIN: Final = 4
"""With at least this many cores, the default is one process per two cores."""
PROCESS_BYTES_MIN: Final = 512 * MIB
"""The automatic process count leaves each process at least this much of the memory budget."""
AUTOMATIC_MAX: Final = 8
"""Every process applies every write, so more processes help only read-heavy workloads."""


def serve_together(settings: Settings, ready: Callable[[Running], None]) -> None:
    """Serve with several processes and exit with the primary's code. Returns immediately if one process suffices.

    `ready` is called in the primary once clients can connect. Raises SettingsError, StorageError or InUseError.
    """
    count = process_count(settings)
    if count == 1:
        return
    try:
        folder = runtime_folder(os.path.realpath(settings.storage.data))
    except (OSError, StorageError) as error:
        if settings.server.processes:
            raise StorageError(f"several processes need a directory for sockets: {error}") from error
        sys.stderr.write(
            f"{COMPLAINT}warning: one process serves, because there is no directory for sockets: {error}\n"
        )
        return
    with shared_port(settings.server) as port:
        settings = msgspec.structs.replace(settings, server=msgspec.structs.replace(settings.server, port=port))
        keeper = ProcessKeeper(partial(_mirrors, settings, count), need_first=True)
        hosting = Hosting(folder, lambda owner: keeper.tell(msgspec.json.encode(owner)))
        start = partial(Standalone.start, hosting=hosting)
        keeper.run(KeptProcess("owner", partial(run_and_leave, start, settings, Companion(ready, forever))))


def _mirrors(settings: Settings, count: int, told: bytes) -> list[KeptProcess]:
    """Return the workers that join the primary at the address in `told`. Only the primary has a metrics port."""
    owner = msgspec.json.decode(told, type=StoreOwner)
    server = msgspec.structs.replace(settings.server, metrics_port=-1)
    settings, beside = msgspec.structs.replace(settings, server=server), Companion(lambda _: None, forever)
    return [
        KeptProcess(f"mirror {slot}", partial(run_and_leave, partial(ReadWorker.start, owner, slot), settings, beside))
        for slot in range(1, count)
    ]


def process_count(settings: Settings) -> int:
    """Return the number of serving processes. Raises SettingsError if several are requested but impossible."""
    server, asked = settings.server, settings.server.processes
    why = ""
    if sys.platform != "linux":
        why = "only Linux spreads the connections of one port over processes"
    elif server.unix_path:
        why = "one process listens on a Unix socket (server.unix_path)"
    elif server.transport != "http":
        why = "gRPC's own server (server.transport) shares no port"
    if why:
        if asked > 1:
            raise SettingsError(f"server.processes = {asked}, but {why}: leave it at 1")
        return 1
    cores = available_cores()
    affordable = max(1, settings.memory.limit_bytes() // PROCESS_BYTES_MIN)
    return asked or (min(int(cores / 2), AUTOMATIC_MAX, affordable) if cores >= CORES_MIN else 1)
