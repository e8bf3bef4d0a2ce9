"""The flags of `elanus serve`, `milvus`, `demo`, `stop` and `settings`. The last two are also implemented here."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from typing import Any, Final

import elanus
from elanus.app.commands import flags, ui_args
from elanus.app.commands.command_table import Implementation
from elanus.app.commands.connection_args import add_store_argument
from elanus.app.commands.terminal import write_output
from elanus.app.config import settings

MILVUS_DEFAULTS: Final = {"storage.data": "/var/lib/milvus", "server.host": "0.0.0.0"}
FLAGS = (
    "--data",
    "--cache",
    "--read-only",
    "--host",
    "--port",
    "--processes",
    "--metrics-port",
    "--connection-age-max",
    *flags.SECURITY,
    "--log-level",
    "--memory",
)

SERVE = (
    "Run a standalone server: all roles on one data directory or in one bucket, with no other services. "
    "Ctrl-C or SIGTERM stops it after in-flight calls finish. Settings come from the defaults, the "
    "--config file, ELANUS_* variables and these options, each overriding the previous."
)
MILVUS = (
    "Run a standalone server with the command of Milvus's container. Unlike `serve`, it uses /var/lib/milvus and "
    "0.0.0.0 by default, and reads Milvus's settings for authorization, the root password and ports."
)
STOP = (
    "Stop the helper process that serves an embedded store, so that its directory can be copied or removed. "
    "Fails while the store has a client."
)
DEMO = "Start a server, load 7,000 Debian packages, and run semantic searches on them, with and without filters."
LIST = "List every setting with its default, bounds and environment variable."

PrintLine = Callable[[str], object]


def add(commands: Any) -> None:
    _add_serve(commands.add_parser("serve", description=SERVE))
    _add_milvus(commands.add_parser("milvus", description=MILVUS))
    _add_stop(commands.add_parser("stop", description=STOP))
    _add_demo(commands.add_parser("demo", description=DEMO))
    _add_settings(commands.add_parser("settings", description=LIST))


def _add_serve(command: argparse.ArgumentParser) -> None:
    flags.add(command, *FLAGS)
    command.add_argument("--from", dest="storage.data", metavar="DIR", help="the same as --data")
    command.add_argument("storage.data", metavar="DIR", nargs="?", default=argparse.SUPPRESS, help="the same as --data")
    command.set_defaults(action=Implementation("serve", "run_serve"))


def _add_milvus(command: argparse.ArgumentParser) -> None:
    command.add_argument("verb", choices=("run",), help="as for Milvus")
    command.add_argument("mode", choices=("standalone",), help="for a cluster, see `elanus run`")
    flags.add(command, *FLAGS, own_defaults=MILVUS_DEFAULTS)
    command.set_defaults(action=Implementation("serve", "run_milvus"))


def _add_stop(command: argparse.ArgumentParser) -> None:
    add_store_argument(command, "directory", "DIR", "the directory that was passed to elanus.connect")
    command.set_defaults(action=_stop)


def _stop(args: argparse.Namespace) -> None:
    write_output("The helper has stopped.\n" if elanus.stop(args.directory) else "No helper is running.\n")


def _add_demo(command: argparse.ArgumentParser) -> None:
    command.add_argument("words", nargs="*", help="your own search query")
    command.add_argument(
        "--data",
        metavar="DIR",
        type=flags.local_directory,
        help="keep the demo's data here (default: a temporary directory)",
    )
    command.add_argument("--ui", action="store_true", help="end in the web console, and serve until Ctrl-C")
    ui_args.add_no_browser(command)
    command.set_defaults(action=Implementation("demo", "run_demo"))


def _add_settings(command: argparse.ArgumentParser) -> None:
    command.add_argument("--markdown", action="store_true", help="print the text of docs/reference/settings.md")
    command.set_defaults(action=_list_settings)


def _list_settings(args: argparse.Namespace) -> None:
    print_line: PrintLine = write_output
    if args.markdown:
        print_line(settings.markdown())
        return
    for setting in settings.describe():
        print_line(f"{setting.name} = {setting.default!r}\n    {setting.description}\n")
        print_line("    " + f"{setting.kind} {setting.bounds}".rstrip() + f"   {setting.variable}\n")
