"""The implementation of `elanus run`, `elanus up` and `elanus status`."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from pathlib import Path

from elanus.app.commands import flags, status
from elanus.app.commands.server_status import json_text, show
from elanus.app.commands.terminal import write_output
from elanus.app.config.object_store_urls import open_location
from elanus.app.config.settings import UNIX_PATH_BYTES_MAX, ClusterSettings, SettingsError
from elanus.app.distributed import supervisor
from elanus.app.distributed.member import ROLE_NAMES
from elanus.app.distributed.process import tls_of
from elanus.app.distributed.run import run_role
from elanus.app.prefork.launch import process_count
from elanus.app.server.access import check_new_root_password
from elanus.app.server.exposure import check_client_port, check_peer_port, is_unauthenticated
from elanus.app.server.serve import warn_of_open_port
from elanus.base.platform import SYSTEM
from elanus.base.runtime.system import real_runtime

PER_PROCESS_FLAGS = ("--meta", "--store", "--port", "--processes")
"""Options of `up` that the supervisor sets per process. All others are passed on unchanged."""


def _check_system() -> None:
    if not SYSTEM.has_unix_sockets:
        raise SettingsError("a cluster does not run on Windows: use `elanus serve` here, or run the cluster on Linux")


def run(args: argparse.Namespace) -> None:
    """Run `elanus run`."""
    _check_system()
    chosen = flags.load(args)
    # gRPC would log every connection that a peer's crash breaks; the roles log the consequences anyway.
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    if args.role == "proxy":
        check_client_port(chosen)
        warn_of_open_port(chosen.server.host, is_guarded=not is_unauthenticated(chosen))
    check_peer_port(chosen)
    stderr = sys.stdout if args.supervised else None
    run_role(args.role, chosen, ends_with_input=args.until_eof or args.supervised, stderr=stderr)


def up(args: argparse.Namespace) -> None:
    """Run `elanus up`."""
    _check_system()
    chosen = flags.load(args)
    directory = Path(args.folder).absolute()
    check_client_port(chosen)
    check_peer_port(chosen)
    if not chosen.cluster.meta and not (directory / supervisor.ETCD_DIRECTORY).exists():
        check_new_root_password(chosen)  # For an existing cluster, each proxy checks the stored password.
    passed = [one for one in flags.provided_flags(args).items() if one[0] not in PER_PROCESS_FLAGS]
    passed += [("--set", f"{name}={value}") for name, value in args.assignments]
    passed += [("--config", str(Path(args.config).absolute()))] if args.config else []
    counts = {role: getattr(args, role) for role in ROLE_NAMES}
    if min(counts.values()) < 0 or not all(counts[role] for role in ("coordinator", "streaming", "query", "proxy")):
        raise SettingsError("a cluster needs at least one coordinator, streaming node, query node and proxy")
    store = chosen.cluster.store or f"file://{directory}/objects"
    asyncio.run(_check_connections(chosen.cluster, store))
    port, processes = chosen.server.port, process_count(chosen)
    if not chosen.server.processes:
        processes = max(1, processes // counts["proxy"])  # Share the cores among the proxies.
    words = supervisor.flag_words(passed)
    sockets = _sockets(chosen.cluster, directory)
    plan = supervisor.Plan(counts, chosen.cluster.meta, store, directory, port, words, processes, sockets)
    asyncio.run(supervisor.supervise(plan, _print_line))


async def _check_connections(cluster: ClusterSettings, store: str) -> None:
    """Fail early, without contacting anything, on invalid certificates or an invalid store URL, option or library.

    Raises SettingsError, StoreUrlError or StoreRefusesError.
    """
    tls_of(cluster)
    runtime = real_runtime(lambda name, error: None)
    try:
        await open_location(runtime, os.environ, store, writes=False)
    finally:
        runtime.close()


def _sockets(cluster: ClusterSettings, directory: Path) -> Path | None:
    """Return a directory for Unix sockets, which are cheaper between processes than TCP.

    Returns None if peer addresses or TLS are configured, if other processes may join through the same etcd, or if the
    path is unsuitable for sockets.
    """
    usual, sockets = ClusterSettings(), directory / "sockets"
    ways = ("meta", "host", "port", "advertise", "tls_key")
    is_notified = any(getattr(cluster, name) != getattr(usual, name) for name in ways)
    is_too_long = len(os.fsencode(sockets / "coordinator-999")) > UNIX_PATH_BYTES_MAX
    return None if is_notified or is_too_long or "#" in str(sockets) else sockets


def _print_line(line: str) -> None:
    write_output(line)
    sys.stdout.flush()


def show_status(args: argparse.Namespace) -> None:
    """Run `elanus status --meta`."""
    chosen = flags.load(args)
    if not chosen.cluster.meta:
        raise SettingsError("name a server (http://HOST:PORT) or a data directory, or give a cluster's --meta")

    def render() -> str:
        report = asyncio.run(status.read(chosen))
        return json_text(report, args) if args.json else status.text(report)

    show(render, args)
