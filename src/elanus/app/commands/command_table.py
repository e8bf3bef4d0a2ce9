"""The table of commands, from which the help and the manual list them. It imports none of them."""

from __future__ import annotations

import argparse
from importlib import import_module
from types import ModuleType
from typing import Final, NamedTuple


class Command(NamedTuple):
    """A subcommand. The function `add` of the module `flags_module`, in this package, declares its arguments."""

    name: str
    flags_module: str
    summary: str
    example_arguments: str

    @property
    def example(self) -> str:
        """A whole command line."""
        return f"elanus {self.name} {self.example_arguments}".rstrip()


class Implementation(NamedTuple):
    """The function that runs a command, in a module of this package that is imported only then."""

    module: str
    function: str

    def __call__(self, args: argparse.Namespace) -> None:
        getattr(import_command_module(self.module), self.function)(args)


def import_command_module(name: str) -> ModuleType:
    return import_module(f"elanus.app.commands.{name}")


_META: Final = "--meta etcd://etcd:2379/elanus"
_CLUSTER: Final = f"{_META} --store s3://bucket/elanus"
GROUPS: Final = {
    "Start here": (
        Command("demo", "serve_args", "start a server and run semantic searches on real data", ""),
        Command("import", "table_args", "import documents or tables into a collection", "./notes --to my.db"),
        Command(
            "search", "explain_args", "search a collection for words or a vector", "notes undo a delete --from my.db"
        ),
        Command("serve", "serve_args", "run a standalone server", "my.db"),
    ),
    "Read data": (
        Command("list", "collection_args", "list the collections and their rows", "--from my.db"),
        Command("ui", "ui_args", "open the web console for a data directory", "my.db"),
        Command(
            "query",
            "explain_args",
            "print or count the rows that match a filter",
            "films --filter 'year > 1990' --from my.db",
        ),
        Command("export", "table_args", "export a collection to a file", "films films.parquet --from my.db"),
    ),
    "Improve searches": (
        Command("explain", "explain_args", "show what a search or query runs", "notes undo a delete --from my.db"),
        Command(
            "why-not", "explain_args", "say why a search does not return a row", "films 42 outer space --from my.db"
        ),
        Command("tune", "tune_args", "recommend a vector index for a collection", "films --recall 0.98 --from my.db"),
    ),
    "Back up and recover": (
        Command("backup", "backup_args", "back up a store while it stays online", "./backups --from my.db"),
        Command("backups", "backup_args", "list backups", "./backups"),
        Command("restore", "backup_args", "restore collections from a backup", "./backups --to new.db"),
        Command("history", "history_args", "list what can be restored", "--from my.db"),
        Command(
            "fork", "fork_args", "copy a collection within its store", "films films_before --as-of 10m --from my.db"
        ),
        Command("check", "check_args", "verify the files of a store", "--from my.db"),
        Command("repair", "check_args", "repair a damaged store", "my.db --dry-run"),
    ),
    "Operate a store": (
        Command("status", "cluster_args", "show the state of a server or a cluster", "--from http://localhost:19530"),
        Command("jobs", "jobs_args", "list or cancel imports, restores and other jobs", "--from my.db"),
        Command("leases", "leases_args", "list or end the leases of long reads", "films --from my.db"),
        Command("drop", "collection_args", "drop a collection", "films --from my.db"),
        Command("erase", "erase_args", "remove deleted rows from all files now", "films --from my.db"),
        Command(
            "keys",
            "keys_args",
            "create, list and revoke API keys",
            "create alice --expires 90d --from http://localhost:19530",
        ),
        Command("stop", "serve_args", "stop the helper process of an embedded store", "my.db"),
        Command("settings", "serve_args", "list every setting", ""),
        Command("milvus", "serve_args", "run a server in place of a Milvus container", "run standalone"),
    ),
    "Operate a cluster": (
        Command("up", "cluster_args", "run a local cluster, with one process per role", "--query 3"),
        Command("run", "cluster_args", "run one role of a cluster", f"proxy {_CLUSTER}"),
        Command("balance", "cluster_args", "show, suspend or resume a cluster's balancing", f"suspend {_META}"),
        Command("drain", "cluster_args", "move all work off a node of a cluster", f"7 {_META}"),
        Command("promote", "migrate_args", "move a data directory to a cluster", f"my.db {_CLUSTER}"),
        Command("demote", "migrate_args", "move a cluster's data to a directory", f"my.db {_CLUSTER}"),
        Command(
            "move-log",
            "migrate_args",
            "move a cluster's WAL to another store or broker",
            f"--from store:// --to kafka://kafka:9092/elanus {_CLUSTER}",
        ),
        Command("rebuild", "migrate_args", "rebuild lost cluster metadata", _CLUSTER),
    ),
}
COMMANDS: Final = {command.name: command for group in GROUPS.values() for command in group}
