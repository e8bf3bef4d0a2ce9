"""`elanus run`: runs one cluster role in this process, or several proxy processes on one port.

Each such process is an ordinary proxy with its own id, lease and peer address. The first one serves the metrics port,
where it reports the metrics of all of them.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import Final, NoReturn, TextIO

from msgspec.structs import replace

import elanus
from elanus.app.config.settings import Settings, SettingsError
from elanus.app.distributed.process import Node
from elanus.app.exit_codes import exit_code
from elanus.app.prefork.launch import process_count, shared_port
from elanus.app.prefork.process_pool import ProcessPool, SupervisedProcess
from elanus.app.prefork.shared_metrics import MetricsSlot, create_slots
from elanus.app.server.serve import (
    ServerAddresses,
    ServerHooks,
    exit_with_error,
    forever,
    run_and_exit,
    until_end_of_input,
)
from elanus.base.errors import ElanusError

PORT_MAX: Final = 65535


def run_role(role_name: str, settings: Settings, *, ends_with_input: bool, stderr: TextIO | None) -> NoReturn:
    """Run the role in one or several processes until exit. Fatal errors go to `stderr` (default: stderr)."""
    if role_name == "proxy":
        try:
            count = proxy_count(settings)
            if count > 1:
                with shared_port(settings.server) as port:
                    settings = replace(settings, server=replace(settings.server, port=port))
                    _Proxies(settings, count, stderr, ends_with_input=ends_with_input).keep()
        except ElanusError as error:
            exit_with_error(error.message, exit_code(error), stderr)
    until = until_end_of_input if ends_with_input else forever
    _serve(role_name, settings, ServerHooks(lambda _: None, until), stderr)


def proxy_count(settings: Settings) -> int:
    """Return the number of processes that serve a proxy's port. Raises SettingsError."""
    port, requested = settings.cluster.port, settings.server.processes
    if port and not requested:
        return 1  # Peers may be able to reach only that one port.
    count = process_count(settings)
    if port + count - 1 > PORT_MAX:
        raise SettingsError(f"{count} processes take as many ports for their peers: cluster.port = {port} is too high")
    return count


def _serve(
    role_name: str,
    settings: Settings,
    hooks: ServerHooks,
    stderr: TextIO | None,
    metrics_slot: MetricsSlot | None = None,
) -> NoReturn:
    """Run one process, which announces its address on standard output."""
    started: list[Node] = []

    async def start(tree: Settings) -> Node:
        started.append(await Node.start(role_name, tree, metrics_slot))
        return started[0]

    def announce(running: ServerAddresses) -> None:
        started[0].metrics_port = running.metrics_port
        line = f"Elanus {elanus.__version__} {role_name} {started[0].process.node_id} on {running.address}"
        if running.metrics_port >= 0:
            line += f", metrics on port {running.metrics_port}"
        sys.stdout.write(f"{line}\n")
        sys.stdout.flush()
        hooks.ready(running)

    run_and_exit(start, settings, ServerHooks(announce, hooks.until), stderr)


class _Proxies:
    """The proxy processes that share one port."""

    def __init__(self, settings: Settings, count: int, stderr: TextIO | None, *, ends_with_input: bool) -> None:
        self._settings = settings
        self._count = count
        self._error_stream = stderr
        self._metrics_slots = create_slots(count)
        self._pool = ProcessPool(self._others, ends_with_input=ends_with_input)

    def keep(self) -> NoReturn:
        """Start the processes and restart any that exit, until shutdown."""
        self._pool.run(self._process(1))

    def _others(self, _: bytes) -> list[SupervisedProcess]:
        # From now on a failed process is restarted, so its error goes to the log rather than to the supervisor.
        self._error_stream = None
        return [self._process(number) for number in range(2, self._count + 1)]

    def _process(self, number: int) -> SupervisedProcess:
        return SupervisedProcess(f"{number} of {self._count}", partial(self._begin, number))

    def _begin(self, number: int) -> NoReturn:
        beside = ServerHooks(lambda _: self._pool.announce_ready(b"it serves"), forever)
        _serve("proxy", self._settings_of(number), beside, self._error_stream, self._metrics_slots[number])

    def _settings_of(self, number: int) -> Settings:
        """Return one process's settings: consecutive peer ports, and a separate Unix socket for each."""
        server, cluster = self._settings.server, self._settings.cluster
        unix_path = f"{cluster.unix_path}-{number}" if cluster.unix_path else ""
        return replace(
            self._settings,
            server=server if number == 1 else replace(server, metrics_port=-1),
            cluster=replace(cluster, port=cluster.port and cluster.port + number - 1, unix_path=unix_path),
        )
