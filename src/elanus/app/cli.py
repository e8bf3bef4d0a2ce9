"""The `elanus` command: serve, demo, settings. Commands of a cluster, and those that move a store, stand beside it.

Only the shape of the command line lives here: flags become a `Settings`, refusals become one line on standard error
and an exit code. `elanus serve` has to answer within a second, so nothing here loads what serving does not need; that
is why the parser is the standard library's.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Sequence
from functools import partial

import elanus
from elanus.app.commands import backup_args, cluster_args, flags, migrate_args, table_args
from elanus.app.commands.demo import demonstrate
from elanus.app.config import settings
from elanus.app.config.settings import Settings
from elanus.app.prefork.launch import serve_together
from elanus.app.server.access import lets_everybody_in
from elanus.app.server.serve import (
    COMPLAINT,
    EXIT_FAILED,
    Companion,
    Running,
    exit_code,
    forever,
    leave,
    run_and_leave,
    warn_of_open_port,
)
from elanus.app.server.standalone import Standalone
from elanus.base.errors import ElanusError
from elanus.base.loopback import keep_direct

FLAGS = (
    "--data",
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
    "Run the whole database: every role, one folder, no other services, on as many cores as there are. Stop it with "
    "Ctrl-C or SIGTERM: calls under way end, then everything is closed. Settings come from the defaults, the file "
    "given by --config, ELANUS_* variables and these options, each stronger than the one before."
)
DEMO = "Start a server, load 7,000 Debian packages, and search them by meaning, with and without filters."
LIST = "List every setting with its default, bounds and environment variable."

Say = Callable[[str], object]


def main(arguments: Sequence[str] | None = None) -> None:
    """Entry point of the console script; leaves with an exit code. With `arguments` it returns when all is well."""
    given = parser().parse_args(arguments)
    keep_direct(os.environ)
    code = 0
    try:
        given.action(given)
        sys.stdout.flush()
    except BrokenPipeError:
        # Whoever read this has enough of it. What is still buffered goes nowhere, without a word at the end.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = EXIT_FAILED
    except ElanusError as error:
        sys.stderr.write(f"{COMPLAINT}{error.message}\n")
        code = exit_code(error)
    except KeyboardInterrupt:
        code = EXIT_FAILED
    if arguments is None:
        leave(code)
    if code:
        sys.exit(code)


def parser() -> argparse.ArgumentParser:
    """The whole command line; every option explains itself."""
    top = argparse.ArgumentParser(prog="elanus", description="Elanus: a vector database that any Milvus client drives.")
    version = f"elanus {elanus.__version__}"
    top.add_argument("--version", action="version", version=version, help="show the version and leave")
    commands = top.add_subparsers(metavar="COMMAND", required=True)
    _add_serve(commands.add_parser("serve", help="run the whole database", description=SERVE))
    cluster_args.add(commands)
    migrate_args.add(commands)
    backup_args.add(commands)
    table_args.add(commands)
    _add_demo(commands.add_parser("demo", help="start a server and search real data by meaning", description=DEMO))
    _add_settings(commands.add_parser("settings", help="list every setting", description=LIST))
    return top


def _add_serve(command: argparse.ArgumentParser) -> None:
    flags.add(command, *FLAGS)
    command.set_defaults(action=_serve)


def _add_demo(command: argparse.ArgumentParser) -> None:
    command.add_argument("words", nargs="*", help="your own search, in words")
    command.add_argument("--data", metavar="DIR", help="keep the demo's store here (default: a temporary folder)")
    command.set_defaults(action=lambda given: demonstrate(" ".join(given.words), given.data))


def _add_settings(command: argparse.ArgumentParser) -> None:
    command.add_argument("--markdown", action="store_true", help="as the text of docs/settings.md")
    command.set_defaults(action=_list_settings)


def _list_settings(given: argparse.Namespace) -> None:
    say: Say = sys.stdout.write
    if given.markdown:
        say(settings.markdown())
        return
    for setting in settings.describe():
        say(f"{setting.name} = {setting.default!r}\n    {setting.description}\n")
        say("    " + f"{setting.kind} {setting.bounds}".rstrip() + f"   {setting.variable}\n")


def _serve(given: argparse.Namespace) -> None:
    chosen = flags.load(given)
    warn_of_open_port(chosen.server.host, is_guarded=not lets_everybody_in(chosen))
    ready = partial(_announce, chosen)
    serve_together(chosen, ready)
    run_and_leave(Standalone.start, chosen, Companion(ready, forever))


def _announce(chosen: Settings, running: Running) -> None:
    line = f"Elanus {elanus.__version__} serves {os.path.abspath(chosen.storage.data)} on {running.address}"
    if running.metrics_port >= 0:
        line += f", metrics on port {running.metrics_port}"
    sys.stdout.write(line + "\n")
    sys.stdout.flush()
