"""Two simulated standalone servers on one prefix of a bucket, which keep taking the store over from each other.

A server that crashes is restarted. One that was replaced is started again only while the faults last, as if by a
careless operator. Clients call both, so they also reach a server that has not yet noticed its successor.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from elanus.app.bucket.stores import BucketStores, take_over
from elanus.app.server.cluster_id import settle_cluster_id
from elanus.app.server.roles import MakeRoles, ProcessContext
from elanus.base.errors import TRANSIENT_ACTIONS, Action, ElanusError, ReplacedError, UnavailableError
from elanus.base.runtime.interfaces import Runtime
from elanus.base.telemetry.events import QUIET
from elanus.meta.local import LocalMetaStore
from elanus.nodes.protocols.contracts import Frontend
from elanus.objects import paths
from elanus.testing.harness.options import Options
from elanus.testing.harness.standalone import VirtualBackend, World
from elanus.testing.history import LogHistory, ObjectHistory
from elanus.testing.invariants import check_all
from elanus.testing.sim.bucket import Bucket, BucketClient
from elanus.testing.sim.hosts import Host
from elanus.testing.sim.network import Network
from elanus.testing.sim.plan import BUCKET_SERVER_KINDS, LASTS_S, Plan
from elanus.testing.sim.trace import Trace

DOWN_S_MAX: Final = 0.4
REPLACED_S_MAX: Final = 3.0


class _BucketBackend(VirtualBackend):
    """Gives one process of a host the stores in the bucket. `on_exit` ends that process."""

    def __init__(self, host: Host, bucket: Bucket, on_exit: Callable[[Host, str, BaseException], None]) -> None:
        super().__init__()
        self.stores: BucketStores | None = None
        self._host = host
        self._bucket = BucketClient(bucket, host)
        self._on_exit = on_exit

    def doors(self, on_failure: Callable[[str, BaseException], None]) -> Runtime:
        return self._host.runtime(self._on_exit)

    async def meta(self, runtime: Runtime) -> LocalMetaStore:
        async def exit_late(error: ElanusError) -> None:  # No guarantee may depend on a prompt exit.
            await runtime.clock.sleep(DOWN_S_MAX)
            raise error

        def on_replaced(error: ElanusError) -> None:
            runtime.tasks.spawn(exit_late(error), name="replaced")

        self.stores = await take_over(runtime, self._bucket, on_replaced)
        await settle_cluster_id(runtime, self.stores.meta, self._bucket, meta_name="the metadata in the bucket")
        return self.stores.meta


class _BucketWorld(World):
    backend: _BucketBackend

    async def _context(self, runtime: Runtime, meta: LocalMetaStore) -> ProcessContext:
        stores, options = self.backend.stores, self.options
        assert stores is not None
        return ProcessContext(
            runtime,
            meta,
            stores.objects,
            stores.log,
            QUIET,
            options.settings(),
            lambda: 1 << 40,
            inline_us_max=options.inline_us_max,
        )


class BucketServers:
    """Implements `faults.Machines` and `run.Shape`. `moves` counts the takeovers from a running server."""

    broker = None
    meta_server = None

    def __init__(self, plan: Plan, trace: Trace, network: Network, make_roles: MakeRoles) -> None:
        self.trace = trace
        self.network = network
        self.hosts = {name: Host(name, "standalone", plan.seed, trace, plan.thresholds) for name in BUCKET_SERVER_KINDS}
        self.bucket = Bucket(random.Random(f"{plan.seed} bucket"), trace, ObjectHistory())
        self.broken: list[BaseException] = []
        self.exits = 0
        self.moves = 0
        self._log_history = LogHistory()
        self._rng = random.Random(f"{plan.seed} shape")
        self._make_roles = make_roles
        self._options = Options(
            pchannel_count=plan.pchannel_count,
            eager_shards_max=plan.eager_shards_max,
            open_shards_max=plan.open_shards_max,
            inline_us_max=plan.inline_us_max,
            growing_bytes_max=plan.growing_bytes_max,
            growing_idle_s=plan.growing_idle_s,
            retention_ms=plan.retention_ms,
        )
        self._worlds: dict[str, _BucketWorld] = {}
        self._serving: dict[str, Host] = {}

    def start(self) -> None:
        """Start the first server, and the second a little later."""
        first, second = self.hosts.values()
        self.start_server(first)
        self._start_later(second, REPLACED_S_MAX)

    def start_server(self, host: Host) -> None:
        """Start the host's process, which takes the store over."""
        if not host.is_up:
            host.begin().start(self._run(host), host.name)

    def _start_later(self, host: Host, delay_s_max: float) -> None:
        self.network.later(self._rng.random() * delay_s_max, partial(self.start_server, host))

    async def _run(self, host: Host) -> None:
        backend = _BucketBackend(host, self.bucket, self._exit)
        world = self._worlds[host.name] = _BucketWorld(backend, self._options, self._make_roles, self._log_history)
        try:
            await world.start()
        except ElanusError as error:
            self._exit(host, "start", error)
            return
        self.network.serve(host, {Frontend: world.proxy}, host.name)
        self._serving[host.name] = host
        self.trace.note(host.name, "serves", "")

    def _is_replaced(self, host: Host) -> bool:
        stores = self._worlds[host.name].backend.stores
        return stores is not None and self.bucket.look(paths.server_claim(stores.claim.term + 1)) is not None

    def _exit(self, host: Host, task: str, error: BaseException) -> None:
        self.trace.note(host.name, "exit", f"{task}: {type(error).__name__}: {error}")
        self.exits += 1
        if isinstance(error, ReplacedError) or (isinstance(error, ElanusError) and self._is_replaced(host)):
            self.moves += 1
            self._end(host)
            if host.clock.monotonic_s() < LASTS_S - REPLACED_S_MAX:
                self._start_later(host, REPLACED_S_MAX)
            return
        # A serving owner must outlast every fault of the bucket, since its restart could undo a takeover.
        is_transient = isinstance(error, ElanusError) and error.action in (*TRANSIENT_ACTIONS, Action.FENCED)
        if host.name in self._serving or not is_transient:
            self.broken.append(error)
        self.crash(host)

    def _end(self, host: Host) -> None:
        self._serving.pop(host.name, None)
        host.end()

    def crash(self, host: Host, *, power_seed: int | None = None) -> None:
        """Kill the host's process and schedule its restart."""
        self._end(host)
        self._start_later(host, DOWN_S_MAX)

    def lease_keys(self, host: Host) -> Sequence[str]:
        """Return no keys, because a server's leases are in its own memory."""
        return ()

    def checking(self, *, comes_to_rest: bool = True) -> list[asyncio.Task[Any]]:
        """Start the invariant checks on the store's owner."""
        for name, host in self._serving.items():
            if host.incarnation is not None and not self._is_replaced(host):
                return [host.incarnation.start(check_all(self._worlds[name], comes_to_rest=comes_to_rest), "check")]
        raise UnavailableError("no server owns the store")

    def addresses(self) -> list[str]:
        """Return the addresses of the servers that accept calls, or of both if neither does."""
        return list(self._serving or self.hosts)

    def balance(self) -> bool:
        """Return False, because there is no other node to move a channel to."""
        return False
