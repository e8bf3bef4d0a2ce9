"""The flags of `elanus run`, `up`, `status`, `balance` and `drain`. Their implementations are imported on demand."""

from __future__ import annotations

import argparse
from typing import Any, Final

from elanus.app.commands import flags
from elanus.app.commands.command_table import Implementation
from elanus.app.commands.connection_args import add_connection, add_store_argument

SHARED = ("--meta", "--store", "--wal")
RUN_FLAGS = (
    *SHARED,
    *("--cache", "--host", "--port", "--processes", "--metrics-port", "--peer-host", "--peer-port", "--advertise"),
    *("--lease", "--connection-age-max", *flags.SECURITY, "--log-level", "--memory"),
)
UP_FLAGS = (
    *SHARED,
    *("--port", "--processes", "--host", "--lease", "--connection-age-max", *flags.SECURITY, "--log-level"),
    "--memory",
)

RUN = (
    "Run one role of a cluster in this process. All processes of a cluster must use the same --meta and "
    "--store; S3 credentials and endpoint come from the usual AWS_* variables. Only a proxy listens for "
    "Milvus clients. On SIGTERM the process hands over its work before it exits."
)
UP = (
    "Run a local cluster until Ctrl-C or SIGTERM, with each role in its own process, restarted if it "
    "crashes. The first proxy listens on --port and the others on the following ports; each may use "
    "several processes. Without --meta, an installed etcd is started; without --store, objects and WAL "
    "are stored in --folder."
)
STATUS = (
    "Show health, warnings with what to do, collections, jobs, nodes, memory, disk, WAL and requests. With --meta "
    "instead of SERVER, ask a cluster's nodes directly, and also show etcd and where every shard and segment is."
)
BALANCE = (
    "Show the zone, channels and segments of a cluster's nodes. While balancing is suspended, channels and segments "
    "leave only nodes that fail or drain."
)
DRAIN = (
    "Move all work off a streaming, query or data node of a cluster, and wait for that. The process keeps running, "
    "and gets no work until --undo or its restart."
)
UP_COUNTS = {"coordinator": 2, "streaming": 2, "query": 2, "data": 1, "proxy": 1}
INTERVAL_S_MAX: Final = 3600


def _seconds(text: str) -> float:
    if not 0 < (seconds := float(text)) <= INTERVAL_S_MAX:
        raise argparse.ArgumentTypeError(f"give a number above 0 and up to {INTERVAL_S_MAX}")
    return seconds


def _wait_seconds(text: str) -> float:
    if not (seconds := float(text)) >= 0:
        raise argparse.ArgumentTypeError("give 0 or more")
    return seconds


def add(commands: Any) -> None:
    _add_run(commands)
    _add_up(commands)
    _add_status(commands)
    _add_balance(commands)
    _add_drain(commands)


def _add_run(commands: Any) -> None:
    run = commands.add_parser("run", description=RUN)
    run.add_argument("role", choices=sorted(UP_COUNTS), help="the role of this process")
    flags.add(run, *RUN_FLAGS)
    run.add_argument("--until-eof", action="store_true", help="also exit when standard input is closed")
    run.add_argument(
        "--supervised", action="store_true", help="like --until-eof, and report fatal errors on standard output"
    )
    run.set_defaults(action=Implementation("cluster", "run"))


def _add_up(commands: Any) -> None:
    up = commands.add_parser("up", description=UP)
    for role, count in UP_COUNTS.items():
        plural = {"proxy": "proxies", "coordinator": "coordinators"}.get(role, role)
        up.add_argument(
            f"--{plural}", dest=role, type=int, default=count, metavar="N", help=f"number of nodes (default: {count})"
        )
    up.add_argument(
        "--folder",
        default="./elanus-cluster",
        metavar="DIR",
        type=flags.local_directory,
        help="directory for local data (default: %(default)s)",
    )
    flags.add(up, *UP_FLAGS)
    up.set_defaults(action=Implementation("cluster", "up"))


def _add_status(commands: Any) -> None:
    show = commands.add_parser("status", description=STATUS)
    show.add_argument("--json", action="store_true", help="as JSON")
    show.add_argument("--watch", action="store_true", help="repeat until Ctrl-C; with --json, one line each time")
    show.add_argument(
        "--interval", type=_seconds, default=2.0, metavar="SECONDS", help="the pause of --watch (default: %(default)s)"
    )
    server_help = "http://HOST:PORT of a server or proxy, or an embedded store's directory"
    add_store_argument(show, "server", "SERVER", server_help, required=False)
    add_connection(show, "MonitorServer to show nodes and requests")
    flags.add(show, "--meta")
    show.set_defaults(action=_show_status)


def _show_status(args: argparse.Namespace) -> None:
    show = Implementation("server_status", "run_status") if args.server else Implementation("cluster", "show_status")
    show(args)


def _add_balance(commands: Any) -> None:
    balance = commands.add_parser("balance", description=BALANCE)
    balance.add_argument("change", nargs="?", choices=("suspend", "resume"), help="what to do (default: only show)")
    flags.add(balance, "--meta")
    balance.set_defaults(action=Implementation("balance", "run_balance"))


def _add_drain(commands: Any) -> None:
    drain = commands.add_parser("drain", description=DRAIN)
    drain.add_argument("node", type=int, metavar="NODE", help="the node's id, as `elanus balance` shows it")
    drain.add_argument("--undo", action="store_true", help="put the node back in service")
    drain.add_argument(
        "--wait",
        type=_wait_seconds,
        default=1800.0,
        metavar="SECONDS",
        help="fail if the node is not empty by then; 0: do not wait (default: %(default)s)",
    )
    flags.add(drain, "--meta")
    drain.set_defaults(action=Implementation("balance", "run_drain"))
