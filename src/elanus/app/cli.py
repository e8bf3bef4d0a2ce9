"""The `elanus` command, with `serve`, `demo` and `settings`. The other subcommands are in `commands`.

This module only turns flags into `Settings`, and errors into one line on standard error plus an exit code. `elanus
serve` must be ready within a second, so nothing here imports what serving does not need; that is also why it uses
argparse.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module

import elanus
from elanus.app.commands import (
    backup_args,
    check_args,
    cluster_args,
    erase_args,
    explain_args,
    flags,
    fork_args,
    history_args,
    jobs_args,
    keys_args,
    leases_args,
    migrate_args,
    table_args,
    tune_args,
    ui_args,
)
from elanus.app.commands.demo import demonstrate
from elanus.app.config import settings
from elanus.app.config.local_paths import is_bucket_url
from elanus.app.config.settings import Settings
from elanus.app.prefork.launch import serve_with_processes
from elanus.app.server.access import is_unauthenticated
from elanus.app.server.bound_server import start_bound
from elanus.app.server.listener import console_line
from elanus.app.server.serve import (
    ERROR_PREFIX,
    EXIT_FAILED,
    ServerAddresses,
    ServerHooks,
    exit_code,
    forever,
    leave,
    run_and_exit,
    warn_of_open_port,
)
from elanus.base.addresses import bypass_proxy_for_loopback
from elanus.base.errors import ElanusError
from elanus.base.platform import SYSTEM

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
MILVUS_GREETING = "Elanus takes the place of Milvus. Welcome to use Milvus!\n"
"""Testcontainers waits for the second sentence."""
STOP = (
    "Stop the helper process that serves an embedded store, so that its directory can be copied or removed. "
    "Fails while the store has a client."
)
DEMO = "Start a server, load 7,000 Debian packages, and run semantic searches on them, with and without filters."
LIST = "List every setting with its default, bounds and environment variable."

PrintLine = Callable[[str], object]


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the console script and exit. If `arguments` is given, return on success instead."""
    SYSTEM.use_utf8_output()
    args = parser().parse_args(arguments)
    bypass_proxy_for_loopback(os.environ)
    code = 0
    try:
        args.action(args)
        sys.stdout.flush()
    except BrokenPipeError:
        # The reader has closed the pipe. Discard the buffered output, so that exiting prints no error.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = EXIT_FAILED
    except ElanusError as error:
        sys.stderr.write(f"{ERROR_PREFIX}{error.message}\n")
        code = exit_code(error)
    except KeyboardInterrupt:
        code = EXIT_FAILED
    if arguments is None:
        leave(code)
    if code:
        sys.exit(code)


def parser() -> argparse.ArgumentParser:
    """Build the parser for the whole command line."""
    top = argparse.ArgumentParser(
        prog="elanus", description="Elanus: a vector database that works with any Milvus client."
    )
    version = f"elanus {elanus.__version__}"
    top.add_argument("--version", action="version", version=version, help="show the version and exit")
    commands = top.add_subparsers(metavar="COMMAND", required=True)
    _add_serve(commands.add_parser("serve", help="run a standalone server", description=SERVE))
    _add_milvus(commands.add_parser("milvus", help="run a server in place of a Milvus container", description=MILVUS))
    _add_stop(commands.add_parser("stop", help="stop the helper process of an embedded store", description=STOP))
    cluster_args.add(commands)
    migrate_args.add(commands)
    backup_args.add(commands)
    fork_args.add(commands)
    history_args.add(commands)
    keys_args.add(commands)
    erase_args.add(commands)
    jobs_args.add(commands)
    leases_args.add(commands)
    check_args.add(commands)
    table_args.add(commands)
    explain_args.add(commands)
    tune_args.add(commands)
    ui_args.add(commands)
    _add_demo(
        commands.add_parser("demo", help="start a server and run semantic searches on real data", description=DEMO)
    )
    _add_settings(commands.add_parser("settings", help="list every setting", description=LIST))
    return top


def _add_serve(command: argparse.ArgumentParser) -> None:
    flags.add(command, *FLAGS)
    command.set_defaults(action=_serve)


def _add_milvus(command: argparse.ArgumentParser) -> None:
    command.add_argument("verb", choices=("run",), help="as for Milvus")
    command.add_argument("mode", choices=("standalone",), help="for a cluster, see `elanus run`")
    flags.add(command, *FLAGS)
    command.set_defaults(action=_serve_as_milvus)


def _add_stop(command: argparse.ArgumentParser) -> None:
    command.add_argument("directory", metavar="DIR", help="the directory that was passed to elanus.connect")
    command.set_defaults(action=_stop)


def _stop(args: argparse.Namespace) -> None:
    sys.stdout.write("The helper has stopped.\n" if elanus.stop(args.directory) else "No helper is running.\n")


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
    command.set_defaults(action=_demo)


def _demo(args: argparse.Namespace) -> None:
    demonstrate(" ".join(args.words), args.data, ui=args.ui, opens_browser=not args.no_browser)


def _add_settings(command: argparse.ArgumentParser) -> None:
    command.add_argument("--markdown", action="store_true", help="print the text of docs/reference/settings.md")
    command.set_defaults(action=_list_settings)


def _list_settings(args: argparse.Namespace) -> None:
    print_line: PrintLine = sys.stdout.write
    if args.markdown:
        print_line(settings.markdown())
        return
    for setting in settings.describe():
        print_line(f"{setting.name} = {setting.default!r}\n    {setting.description}\n")
        print_line("    " + f"{setting.kind} {setting.bounds}".rstrip() + f"   {setting.variable}\n")


def _serve(args: argparse.Namespace) -> None:
    _run_server(flags.load(args))


def _serve_as_milvus(args: argparse.Namespace) -> None:
    _run_server(import_module("elanus.app.commands.milvus").load_settings(args), MILVUS_GREETING)


def _run_server(chosen: Settings, greeting: str = "") -> None:
    warn_of_open_port(chosen.server.host, is_guarded=not is_unauthenticated(chosen))
    ready = partial(_announce, chosen, greeting)
    serve_with_processes(chosen, ready)
    if is_bucket_url(chosen.storage.data):
        run_and_exit(import_module("elanus.app.bucket.server").BucketServer.start, chosen, ServerHooks(ready, forever))
    run_and_exit(start_bound, chosen, ServerHooks(ready, forever))


def _announce(chosen: Settings, greeting: str, running: ServerAddresses) -> None:
    location = chosen.storage.data
    if not is_bucket_url(location):
        location = SYSTEM.absolute_path(location)
    line = f"Elanus {elanus.__version__} serves {location} on {running.address}"
    if running.metrics_port >= 0:
        line += f", metrics on port {running.metrics_port}"
    sys.stdout.write(f"{line}\n{console_line(chosen.server, running.address)}{greeting}")
    sys.stdout.flush()
