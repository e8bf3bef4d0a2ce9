"""Multi-process `elanus serve` on one port: a primary process owns the store, and the others are read workers.

A killed primary is restarted together with its workers, which cannot run without it. A primary that exits by itself has
reported why, and stops all processes.

Linux distributes connections over all sockets that the same user has bound to a port with SO_REUSEPORT, so two servers
could share a port by accident. The port is therefore first bound exclusively, and then held by sockets that never
listen. This server's processes can join them, but another server cannot.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Final, NoReturn

import msgspec

from elanus.app.commands.terminal import write_error
from elanus.app.config.local_paths import is_bucket_url
from elanus.app.config.settings import ServerSettings, Settings, SettingsError
from elanus.app.embedded_endpoint import runtime_directory
from elanus.app.exit_codes import ERROR_PREFIX
from elanus.app.prefork.primary import PrimaryAddress, ReadWorkerConfig
from elanus.app.prefork.process_pool import ProcessPool, SupervisedProcess
from elanus.app.prefork.read_worker import ReadWorker
from elanus.app.server.bound_server import start_bound
from elanus.app.server.serve import ServerAddresses, ServerHooks, Start, forever, run_and_exit
from elanus.base.errors import StorageError
from elanus.base.limits import MIB
from elanus.base.platform import SYSTEM
from elanus.base.platform.ports import check_unanswered
from elanus.base.runtime.core_reservation import LONG_WORK
from elanus.base.runtime.core_shares import CORE_SHARES
from elanus.base.runtime.system import available_cores
from elanus.wire.serving.addresses import address_in_use


@contextmanager
def shared_port(server: ServerSettings) -> Iterator[int]:
    """Reserve and yield the configured port (0: a free one) on all of the host's addresses. Raises InUseError."""
    host, port = server.host.strip("[]"), server.port
    with ExitStack() as stack:
        try:
            check_unanswered(host, port)
            found = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
            for family, address in dict.fromkeys((one[0], one[4]) for one in found):
                try:
                    alone = socket.create_server((address[0], port, *address[2:]), family=family)
                except OSError as error:
                    if error.errno == errno.EAFNOSUPPORT:
                        continue  # This system has no IPv6.
                    raise
                with alone:
                    port = alone.getsockname()[1]
                    stack.enter_context(_supervise(alone))
        except OSError as error:
            raise address_in_use(f"{server.host}:{server.port}") from error
        yield port


def _supervise(alone: socket.socket) -> socket.socket:
    """Return a non-listening socket bound to the same port as the listening socket `alone`."""
    alone.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    made = socket.socket(alone.family)
    if alone.family == socket.AF_INET6:
        made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    # SO_REUSEADDR is needed for an earlier server's lingering connections, but left on it would admit other servers.
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    made.bind(alone.getsockname())
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
    return made


CORES_MIN: Final = 4
"""With at least this many cores, the default is one process per two cores."""
PROCESS_BYTES_MIN: Final = 512 * MIB
"""The automatic process count leaves each process at least this much of the memory budget."""
AUTOMATIC_MAX: Final = 8
"""Every process applies every write, so more processes help only read-heavy workloads."""


def serve_with_processes(settings: Settings, ready: Callable[[ServerAddresses], None]) -> None:
    """Serve with several processes and exit with the primary's code. Returns immediately if one process suffices.

    `ready` is called in the primary once clients can connect. Raises SettingsError, StorageError or InUseError.
    """
    count = process_count(settings)
    if count == 1:
        return
    try:
        directory = runtime_directory(SYSTEM.canonical_path(settings.storage.data), f"mirror-{count - 1}")
    except (OSError, StorageError) as error:
        if settings.server.processes:
            raise StorageError(f"several processes need a directory for sockets: {error}") from error
        write_error(f"{ERROR_PREFIX}warning: one process serves, because there is no directory for sockets: {error}\n")
        return
    LONG_WORK.include_forks()  # The primary's builds also yield to the workers' searches.
    CORE_SHARES.include_forks(count, available_cores())
    with shared_port(settings.server) as port:
        settings = msgspec.structs.replace(settings, server=msgspec.structs.replace(settings.server, port=port))
        parent_pid = ProcessPool(partial(_read_workers, settings, count), need_first=True)
        worker_config = ReadWorkerConfig(directory, lambda owner: parent_pid.announce_ready(msgspec.json.encode(owner)))
        start = partial(start_bound, worker_config=worker_config)
        parent_pid.run(SupervisedProcess("owner", partial(_run_in_slot, 0, start, settings, ready)))


def _run_in_slot(slot: int, start: Start, settings: Settings, ready: Callable[[ServerAddresses], None]) -> NoReturn:
    CORE_SHARES.take_slot(slot)
    run_and_exit(start, settings, ServerHooks(ready, forever))


def _read_workers(settings: Settings, count: int, payload: bytes) -> list[SupervisedProcess]:
    """Return the workers that join the primary at the address in `payload`. Only the primary has a metrics port."""
    owner = msgspec.json.decode(payload, type=PrimaryAddress)
    server = msgspec.structs.replace(settings.server, metrics_port=-1)
    settings = msgspec.structs.replace(settings, server=server)
    return [
        SupervisedProcess(
            f"mirror {slot}",
            partial(_run_in_slot, slot, partial(ReadWorker.start, owner, slot), settings, lambda _: None),
        )
        for slot in range(1, count)
    ]


def process_count(settings: Settings) -> int:
    """Return the number of serving processes. Raises SettingsError if several are requested but impossible."""
    server, requested = settings.server, settings.server.processes
    why = ""
    if not SYSTEM.shares_ports:
        why = "only Linux spreads the connections of one port over processes"
    elif server.unix_path:
        why = "one process listens on a Unix socket (server.unix_path)"
    elif settings.storage.read_only:
        why = "a read-only server has one process (start several servers instead)"
    elif is_bucket_url(settings.storage.data):
        why = "a server on a bucket has one process"
    if why:
        if requested > 1:
            raise SettingsError(f"server.processes = {requested}, but {why}: leave it at 1")
        return 1
    cores = available_cores()
    affordable = max(1, settings.memory.limit_bytes() // PROCESS_BYTES_MIN)
    return requested or (min(int(cores / 2), AUTOMATIC_MAX, affordable) if cores >= CORES_MIN else 1)
