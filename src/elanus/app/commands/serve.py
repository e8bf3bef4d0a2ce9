"""The implementation of `elanus serve` and `elanus milvus`."""

from __future__ import annotations

import argparse
import sys
from functools import partial
from importlib import import_module

import elanus
from elanus.app.commands import flags
from elanus.app.commands.milvus import load_settings
from elanus.app.commands.terminal import write_output
from elanus.app.config.local_paths import is_bucket_url
from elanus.app.config.settings import Settings
from elanus.app.prefork.launch import serve_with_processes
from elanus.app.server.bound_server import start_bound
from elanus.app.server.exposure import check_client_port, is_unauthenticated
from elanus.app.server.listener import console_line
from elanus.app.server.serve import ServerAddresses, ServerHooks, forever, run_and_exit, warn_of_open_port
from elanus.base.platform import SYSTEM

MILVUS_GREETING = "Elanus takes the place of Milvus. Welcome to use Milvus!\n"
"""Testcontainers waits for the second sentence."""


def run_serve(args: argparse.Namespace) -> None:
    """Run `elanus serve`."""
    _run_server(flags.load(args))


def run_milvus(args: argparse.Namespace) -> None:
    """Run `elanus milvus`."""
    _run_server(load_settings(args), MILVUS_GREETING)


def _run_server(chosen: Settings, greeting: str = "") -> None:
    check_client_port(chosen)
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
    write_output(f"{line}\n{console_line(chosen.server, running.address)}{greeting}")
    sys.stdout.flush()
