"""A simulated standalone server: all roles in one process, a disk that loses unsynced writes, and remote clients.

The plan may add read workers, which are extra processes on the same machine that also serve clients. They die with the
server, and one that dies on its own is restarted.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, cast

from elanus.app.prefork.read_worker import ReadWorkerRoles
from elanus.app.server.roles import MakeRoles, ProcessContext, Roles
from elanus.base.errors import Action, ElanusError, UnavailableError
from elanus.base.runtime.deferred_removal import keep_removing
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import Events, Level, discard
from elanus.nodes.protocols.backup import Backups
from elanus.nodes.protocols.contracts import Coordinator, Frontend
from elanus.nodes.proxy.backups import StoredFiles
from elanus.nodes.proxy.proxy import Proxy
from elanus.nodes.read_workers.protocol import Primary
from elanus.nodes.read_workers.worker import PrimaryLog, PrimaryMeta
from elanus.objects.posix import open_posix
from elanus.testing.fakes.windows_disk import as_on_windows
from elanus.testing.harness.options import Options
from elanus.testing.harness.standalone import VirtualBackend, World
from elanus.testing.history import LogHistory, ObjectHistory
from elanus.testing.invariants import check_all
from elanus.testing.sim.broker import SimBroker
from elanus.testing.sim.bucket import Bucket
from elanus.testing.sim.etcd import MetaServer
from elanus.testing.sim.gateway import entry_of
from elanus.testing.sim.hosts import Host
from elanus.testing.sim.network import Network, SimTransport
from elanus.testing.sim.plan import Plan
from elanus.testing.sim.trace import Trace

DOWN_S_MAX: Final = 0.4
ADDRESS: Final = "server"
_EXPECTED: Final = (Action.RETRY, Action.ELSEWHERE, Action.FENCED, Action.UNKNOWN)


class _HostBackend(VirtualBackend):
    """Adapts the server's host as the backend of a `World`."""

    def __init__(self, host: Host, on_windows: bool) -> None:
        super().__init__(disk=host.disk)
        self._on_windows = on_windows
        self._host = host

    def doors(self, on_failure: Callable[[str, BaseException], None]) -> Runtime:
        self._host.disk.make_directory(self.folder)
        runtime = self._host.runtime(lambda _, task, error: on_failure(task, error))
        if self._on_windows:
            runtime = replace(runtime, files=as_on_windows(self._host.disk, runtime.random.token()))
            keep_removing(runtime)
        return runtime


class Standalone:
    """The simulated standalone server; implements `faults.Machines` and `run.Shape`."""

    bucket: Bucket | None = None
    broker: SimBroker | None = None
    meta_server: MetaServer | None = None
    moves = 0

    def __init__(self, plan: Plan, trace: Trace, network: Network, parts: MakeRoles | None = None) -> None:
        self._plan = plan
        self.trace = trace
        self.network = network
        self.log_history = LogHistory()
        self.object_history = ObjectHistory()
        self.host = Host("server", "standalone", plan.seed, trace, plan.thresholds)
        read_workers = [f"mirror-{number}" for number in range(1, plan.mirrors + 1)]
        self.hosts = {
            "server": self.host,
            **{name: Host(name, "mirror", plan.seed, trace, plan.thresholds) for name in read_workers},
        }
        self.broken: list[BaseException] = []
        self.exits = 0
        self._rng = random.Random(f"{plan.seed} shape")
        self._backend = _HostBackend(self.host, plan.on_windows)
        self._options = Options(
            pchannel_count=plan.pchannel_count,
            eager_shards_max=plan.eager_shards_max,
            open_shards_max=plan.open_shards_max,
            inline_us_max=plan.inline_us_max,
            growing_bytes_max=plan.growing_bytes_max,
            growing_idle_s=plan.growing_idle_s,
            log_file_bytes_max=4096,
            retention_ms=plan.retention_ms,
        )
        self._parts = parts or Roles
        self.world = self._new_world()

    def _new_world(self) -> World:
        transport = SimTransport(self.network, self.host) if len(self.hosts) > 1 else None
        return World(
            self._backend, self._options, self._parts, self.log_history, self.object_history, transport=transport
        )

    # --- lifecycle --------------------------------------------------------------------------------------------------
    def start(self) -> None:
        """Start the server's process, which serves once it has recovered."""
        incarnation = self.host.begin()
        self.world = self._new_world()
        incarnation.start(self._run(), "server")

    async def _run(self) -> None:
        world, host = self.world, self.host
        starting = asyncio.ensure_future(world.start())
        died = asyncio.ensure_future(world.died.wait())
        await asyncio.wait((starting, died), return_when=asyncio.FIRST_COMPLETED)
        if died.done():
            self._exit(*world.failures[-1])
            return
        try:
            starting.result()
        except ElanusError as error:
            self._exit("start", error)
            return
        files = StoredFiles(
            world.process.runtime, cast("Coordinator", world.process.coordinator), world.process.objects
        )
        self.network.serve(
            host, {Frontend: entry_of(cast("Proxy", world.process.proxy), self._plan), Backups: files}, ADDRESS
        )
        self.trace.note(host.name, "serves", "")
        for worker in self._read_workers:
            self._start_read_worker(worker)
        await died
        self._exit(*world.failures[-1])

    @property
    def _read_workers(self) -> list[Host]:
        return [host for host in self.hosts.values() if host.role == "mirror"]

    def _start_read_worker(self, host: Host) -> None:
        if not host.is_up and self.host.is_up and self.world.origin:
            host.begin().start(self._run_read_worker(host, self.world.origin), host.name)

    async def _run_read_worker(self, host: Host, origin: str) -> None:
        runtime = replace(host.runtime(self._worker_exit), files=self.host.disk)

        name = runtime.random.token()

        def make(origin: Primary) -> Roles:
            events = Events(runtime.clock.now_ms, level=Level.ERROR, sink=discard)
            meta, log = PrimaryMeta(origin), PrimaryLog(runtime, origin, name)
            return self._parts(
                ProcessContext(
                    runtime, meta, objects, log, events, self._options.settings(), lambda: 1 << 40, checks_plans=True
                )
            )

        try:
            objects = await open_posix(runtime, f"{self._backend.folder}/objects", shared=True)
            roles = ReadWorkerRoles(SimTransport(self.network, host), origin, make, name)
            await roles.join()
        except ElanusError as error:
            self._worker_exit(host, "join", error)
            return
        self.network.serve(host, {Frontend: entry_of(roles.proxy, self._plan)}, host.name)
        self.trace.note(host.name, "serves", f"as {roles.node_id}")

    def _exit(self, task: str, error: BaseException) -> None:
        self._worker_exit(self.host, task, error)

    def _worker_exit(self, host: Host, task: str, error: BaseException) -> None:
        """Crash the process after one of its tasks has failed."""
        self.trace.note(host.name, "exit", f"{task}: {type(error).__name__}: {error}")
        self.exits += 1
        if not isinstance(error, ElanusError) or error.action not in _EXPECTED:
            self.broken.append(error)
        self.crash(host)

    def crash(self, host: Host, *, power_seed: int | None = None) -> None:
        """Kill the host's process and schedule its restart."""
        if host.role == "mirror":
            host.end()
            self.network.later(self._rng.random() * DOWN_S_MAX, partial(self._start_read_worker, host))
            return
        for worker in self._read_workers:
            worker.end()
        host.end(power_seed=power_seed)
        self._backend.disk = host.disk
        self.network.later(self._rng.random() * DOWN_S_MAX, self._restart)

    def _restart(self) -> None:
        if not self.host.is_up:
            self.start()

    def lease_keys(self, host: Host) -> Sequence[str]:
        """Return no keys, because the server's leases are in its own memory."""
        return ()

    def checking(self, *, comes_to_rest: bool = True) -> list[asyncio.Task[Any]]:
        """Start the invariant checks and return their tasks."""
        incarnation = self.host.incarnation
        if incarnation is None:
            raise UnavailableError("the server is down")
        return [incarnation.start(check_all(self.world, comes_to_rest=comes_to_rest), "check")]

    # --- for clients ------------------------------------------------------------------------------------------------
    def addresses(self) -> list[str]:
        """Return the addresses of the proxies."""
        return [ADDRESS, *(host.name for host in self._read_workers)]

    def balance(self) -> bool:
        """Return False, because there is no other node to move a channel to."""
        return False
