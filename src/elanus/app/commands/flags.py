"""The command-line options that map to settings, each with one name and one help text across all commands.

Every command with settings also takes `--config` and `--set`, which can set any setting.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from elanus.app.config import settings
from elanus.app.config.local_paths import local_path_fault
from elanus.app.config.settings import Settings, SettingsError


class Flag(NamedTuple):
    """An option for a setting. `value` is its metavar; if empty, the bare option means `true`."""

    setting: str
    value: str
    text: str


FLAGS: Final[dict[str, Flag]] = {
    "--data": Flag("storage.data", "DIR", "data directory, or s3://BUCKET/PREFIX, az://…, gs://…; created if missing"),
    "--meta": Flag("cluster.meta", "URL", "the cluster's metadata store: etcd://HOST:PORT/PREFIX, or etcds:// for TLS"),
    "--store": Flag(
        "cluster.store",
        "URL",
        "the cluster's object store: s3://BUCKET/PREFIX, az://…, gs://…, or file:///DIRECTORY on one machine",
    ),
    "--wal": Flag(
        "cluster.wal", "URL", "the cluster's WAL: store:// in the object store, or kafka://… or pulsar://… in topics"
    ),
    "--cache": Flag("cluster.cache", "DIR", "cache directory; nothing is lost if it is deleted"),
    "--host": Flag("server.host", "ADDRESS", "address to listen on for Milvus clients"),
    "--port": Flag("server.port", "PORT", "port for Milvus clients; 0 picks a free one"),
    "--processes": Flag("server.processes", "N", "number of processes that serve the port; 0 chooses by core count"),
    "--memory": Flag("memory.limit", "SIZE", "memory budget of the server, or of each role, such as 600M or 8G"),
    "--metrics-port": Flag(
        "server.metrics_port", "PORT", "port for /healthz, /livez and /metrics; 0 picks a free one, -1 disables it"
    ),
    "--peer-host": Flag("cluster.host", "ADDRESS", "address to listen on for other cluster nodes"),
    "--peer-port": Flag("cluster.port", "PORT", "port for other cluster nodes; 0 picks a free one"),
    "--advertise": Flag("cluster.advertise", "HOST", "host name at which other cluster nodes reach this one"),
    "--lease": Flag("cluster.lease_s", "SECONDS", "a node that is silent for this long is replaced"),
    "--connection-age-max": Flag(
        "server.connection_age_s_max", "SECONDS", "maximum age of a client connection; 0 means no limit"
    ),
    "--tls-certificate": Flag(
        "server.tls_certificate", "FILE", "server certificate; clients must then connect with TLS"
    ),
    "--tls-key": Flag("server.tls_key", "FILE", "the certificate's private key"),
    "--tls-authority": Flag(
        "server.tls_authority",
        "FILE",
        "certificate authority (CA) that must have signed client certificates (mutual TLS)",
    ),
    "--read-only": Flag("storage.read_only", "", "serve the data directory without changing it, and refuse writes"),
    "--access": Flag("access.enabled", "", "require a password and enforce RBAC"),
    "--reset-root-password": Flag(
        "access.reset_root_password", "", "with --access: give root the password in $ELANUS_ROOT_PASSWORD"
    ),
    "--log-level": Flag("logging.level", "LEVEL", "debug, info, warning or error"),
}

SECURITY: Final = ("--access", "--reset-root-password", "--tls-certificate", "--tls-key", "--tls-authority")


def add(command: argparse.ArgumentParser, *names: str, own_defaults: Mapping[str, str] | None = None) -> None:
    """Add these options, `--config` and `--set` to a command. Its help shows its `own_defaults`, by setting."""
    defaults = {setting.name: setting.default for setting in settings.describe()} | dict(own_defaults or {})
    for name in names:
        flag = FLAGS[name]
        shown = f" (default: {defaults[flag.setting]})" if defaults[flag.setting] != "" else ""
        if flag.value:
            command.add_argument(name, dest=flag.setting, metavar=flag.value, help=flag.text + shown)
        else:
            command.add_argument(name, dest=flag.setting, nargs="?", const="true", metavar="true|false", help=flag.text)
    command.add_argument(
        "--config", metavar="FILE", default=os.environ.get("ELANUS_CONFIG"), help="TOML file with settings"
    )
    command.add_argument(
        "--set",
        metavar="NAME=VALUE",
        action="append",
        default=[],
        type=_assignment,
        dest="assignments",
        help="set any setting by name; repeatable; `elanus settings` lists them",
    )


def provided_flags(args: argparse.Namespace) -> dict[str, str]:
    """Return the options of `FLAGS` that were given, with their values."""
    values = {name: getattr(args, flag.setting, None) for name, flag in FLAGS.items()}
    return {name: value for name, value in values.items() if value is not None}


def load(args: argparse.Namespace, needed: Iterable[str] = (), **more: str) -> Settings:
    """Return a command's settings. Raises SettingsError if they are invalid or an option in `needed` is unset."""
    named = {FLAGS[name].setting: value for name, value in provided_flags(args).items()}
    chosen = settings.load(args.config, os.environ, {**dict(args.assignments), **named, **more})
    for name in needed:
        section, _, key = FLAGS[name].setting.partition(".")
        if not getattr(getattr(chosen, section), key):
            raise SettingsError(f"{FLAGS[name].setting} ({name}) is needed: {FLAGS[name].text}")
    return chosen


def local_directory(text: str) -> str:
    """Parse an argument that names a directory."""
    if fault := local_path_fault(text):
        raise argparse.ArgumentTypeError(fault)
    return text


def _assignment(text: str) -> tuple[str, str]:
    name, sign, value = text.partition("=")
    if not sign:
        raise argparse.ArgumentTypeError(f"{text!r} is not NAME=VALUE")
    return name.strip(), value.strip()
