"""The command line of a cluster: `elanus run` (one role), `elanus up` (a local cluster), `elanus status`. Their work
stands in `cluster_work.py`, which is loaded when one of them runs."""

from __future__ import annotations

from importlib import import_module
from typing import Any, Final

from elanus.app.commands import flags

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
    "Run one role of a cluster in this process. All processes of a cluster name the same --meta and --store; S3 "
    "credentials and endpoint come from the usual AWS_* variables. Only a proxy listens for Milvus clients. SIGTERM "
    "lets the process hand over what it holds."
)
UP = (
    "Run a local cluster: every role a process of its own, watched and started again when it dies, until Ctrl-C or "
    "SIGTERM. The first proxy takes the port, the others those after it; several processes may serve each of them. "
    "Without --meta it brings its own etcd, if one is installed; without --store, objects and log are in the folder."
)
STATUS = "Show who is alive, which coordinator is active, and where every channel, shard and segment lives."
UP_COUNTS = {"coordinator": 2, "streaming": 2, "query": 2, "data": 1, "proxy": 1}
_WORK: Final = "elanus.app.commands.cluster"


def add(commands: Any) -> None:
    """Add the three commands."""
    run = commands.add_parser("run", help="run one role of a cluster", description=RUN)
    run.add_argument("role", choices=sorted(UP_COUNTS), help="what this process is")
    flags.add(run, *RUN_FLAGS)
    run.add_argument("--until-eof", action="store_true", help="leave when standard input ends, too")
    run.add_argument(
        "--supervised", action="store_true", help="as --until-eof, and say on standard output why it cannot go on"
    )
    run.set_defaults(action=lambda given: import_module(_WORK).run(given))

    up = commands.add_parser("up", help="run a local cluster, each role a process", description=UP)
    for role, count in UP_COUNTS.items():
        plural = {"proxy": "proxies", "coordinator": "coordinators"}.get(role, role)
        up.add_argument(
            f"--{plural}", dest=role, type=int, default=count, metavar="N", help=f"how many (default: {count})"
        )
    up.add_argument(
        "--folder", default="./elanus-cluster", metavar="DIR", help="folder for what is local (default: %(default)s)"
    )
    flags.add(up, *UP_FLAGS)
    up.set_defaults(action=lambda given: import_module(_WORK).up(given))

    show = commands.add_parser("status", help="show the state of a cluster", description=STATUS)
    show.add_argument("--json", action="store_true", help="as JSON")
    flags.add(show, "--meta")
    show.set_defaults(action=lambda given: import_module(_WORK).show_status(given))
