"""`elanus import SERVER`: prints a plan, copies a whole store past any failure, and prints both sides' counts."""

from __future__ import annotations

import argparse
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final
from urllib.parse import urlsplit

from elanus.app.commands.connection import Connection
from elanus.app.commands.index_wait import flush_and_index
from elanus.app.commands.terminal import write_error, write_output
from elanus.app.server.data_directory import is_of_milvus_lite
from elanus.base.errors import ElanusError
from elanus.exchange import catalog_copy
from elanus.exchange.catalog_copy import AccessPlan, CollectionPlan, DatabasePlan
from elanus.exchange.client import MilvusServer, call_errors, describe_error
from elanus.exchange.copying import CollectionCopy, CopyError, Progress, RowCounts, accepts_automatic_keys
from elanus.model.schema import DEFAULT_DATABASE

_GENERAL_NOTES: Final = (
    "Stop the source's writers first. Of a partition's rows with the same primary key, only the newest is copied.",
    "Not copied: passwords, API keys, resource groups, replica counts, file resources, snapshots and history.",
)

ProgressBar = Callable[[str, int], AbstractContextManager[Progress]]


class StoreCopy:
    """One run of the command. Creating it reads the source's catalog, and writes nothing."""

    def __init__(self, args: argparse.Namespace, location: str, progress_bar: ProgressBar) -> None:
        self._args = args
        self._source = Connection.from_args(args, location, is_source=True)
        self._target = Connection.from_args(args, args.to)
        self._is_lite = is_of_milvus_lite(location)
        self._progress_bar = progress_bar
        self._failures: list[str] = []
        self._counts: dict[str, RowCounts | None] = {}
        # A URI may name a database in its path, as for clients.
        named = args.database or (urlsplit(location).path.strip("/") if "://" in location else "")
        self._databases = self._plan_databases(named)
        count = sum(len(database.collections) for database in self._databases)
        if args.into is not None and count != 1:
            raise ElanusError(f"{location} holds {count} collections, which keep their names: leave out --into")
        self._access = AccessPlan()
        self._access_note = "Roles and users are copied only with a whole server."
        if not (named or args.into or self._is_lite):
            self._plan_access()

    def _plan_databases(self, named: str) -> list[DatabasePlan]:
        names = [named or DEFAULT_DATABASE]
        if not named and not self._is_lite:
            with self._source.client() as source:
                names = sorted(source.list_databases())
        keeps_auto_id = keeps_extra_inputs = keeps_dynamic_inputs = applies_prompts = True
        if self._target.is_server:
            with self._target.client() as target:
                keeps_auto_id = accepts_automatic_keys(target)
                keeps_extra_inputs = MilvusServer(target).accepts_extra_inputs()
                keeps_dynamic_inputs = MilvusServer(target).accepts_dynamic_inputs()
                applies_prompts = MilvusServer(target).applies_prompts()
        plans = []
        for name in names:
            with self._source.client(_spelled(name), opens_milvus_lite=True) as source:
                plans.append(
                    catalog_copy.plan_database(
                        source,
                        name,
                        keeps_auto_id=keeps_auto_id,
                        keeps_extra_inputs=keeps_extra_inputs,
                        applies_prompts=applies_prompts,
                        keeps_dynamic_inputs=keeps_dynamic_inputs,
                    )
                )
        return plans

    def _plan_access(self) -> None:
        with self._source.client() as source:
            try:
                self._access = catalog_copy.plan_access(source, [database.name for database in self._databases])
            except call_errors() as error:
                self._access_note = (
                    f"Roles and grants cannot move, since the source does not list them: {describe_error(error)}"
                )
            else:
                self._access_note = ""

    def describe_plan(self) -> Iterator[str]:
        """Yield the lines that say what will be copied, and what cannot."""
        for database in self._databases:
            if database.properties or database.name != DEFAULT_DATABASE:
                properties = "".join(f", {key}={value}" for key, value in database.properties.items())
                yield f"database {database.name}{properties}"
            for collection in database.collections:
                aliases = "".join(f", alias {alias}" for alias in self._aliases(collection))
                yield f"{_full_name(database, collection.name)}: about {collection.row_count:,} rows{aliases}"
                yield from (f"  {note}" for note in collection.notes)
        yield from (f"privilege group {group}" for group in self._access.groups)
        yield from (f"role {role}: {len(grants)} grants" for role, grants in self._access.roles.items())
        for user, roles in self._access.users.items():
            yield f"user {user}: cannot move; the target's user of this name gets the roles [{', '.join(roles)}]"
        if self._access_note:
            yield self._access_note
        yield from _GENERAL_NOTES

    def _aliases(self, collection: CollectionPlan) -> list[str]:
        return [] if self._args.into else list(collection.aliases)

    def run(self) -> None:
        """Copy what the target lacks, and print the counts. Raises CopyError at the end if anything failed."""
        with warnings.catch_warnings(), self._target.client() as target:
            warnings.filterwarnings("ignore", "this server returned no read timestamp")  # The plan covers that.
            for database in self._databases:
                with self._step(f"database {database.name}"):
                    if database.name != DEFAULT_DATABASE and database.name not in target.list_databases():
                        target.create_database(database.name)
                    self._copy_collections(database)
                    if database.properties:  # Last, since they may deny writes.
                        catalog_copy.copy_properties(target, database)
            with self._step("roles"):
                self._copy_access(target)
        write_output("".join(f"{line}\n" for line in self._describe_counts()))
        sys.stdout.flush()
        if self._failures:
            lines = "".join(f"\n  {failure}" for failure in self._failures)
            raise CopyError(f"the copy is incomplete; correct this, and run the command again:{lines}")

    @contextmanager
    def _step(self, subject: str) -> Iterator[None]:
        """Record a failure of the block, and continue."""
        try:
            yield
        except call_errors() as error:
            self._failures.append(f"{subject}: {describe_error(error)}")

    def _copy_collections(self, database: DatabasePlan) -> None:
        with (
            self._source.client(_spelled(database.name), opens_milvus_lite=True) as source,
            self._target.client(_spelled(database.name)) as target,
        ):
            for collection in database.collections:
                title = _full_name(database, self._args.into or collection.name)
                self._counts[title] = None
                with self._step(title):
                    self._copy_collection(source, target, collection, title)

    def _copy_collection(self, source: Any, target: Any, collection: CollectionPlan, title: str) -> None:
        new_name = self._args.into or collection.name
        copy = CollectionCopy(source, target, collection.name, new_name, getattr(self._args, "shards", 0))
        with self._progress_bar(f"Copying {title}", collection.row_count) as progress:
            counts = self._counts[title] = copy.run(progress)
        write_error(f"{counts.target:,} rows are in {title}.\n")
        write_error("".join(f"In {title}, {note}.\n" for note in copy.notes))
        if self._is_lite and target.list_indexes(new_name):  # Its load states do not outlast its process.
            target.load_collection(new_name)
        for alias in self._aliases(collection):
            with self._step(f"alias {alias} of {title}"):
                catalog_copy.copy_alias(target, new_name, alias)
        flush_and_index(target, new_name, waits=not self._args.no_wait)
        if counts.added:
            raise CopyError(f"the source gained {counts.added:,} rows meanwhile: stop its writers, and drop the copy")

    def _copy_access(self, target: Any) -> None:
        access = self._access
        for group, privileges in access.groups.items():
            with self._step(f"privilege group {group}"):
                catalog_copy.copy_group(target, group, privileges)
        for role, grants in access.roles.items():
            with self._step(f"role {role}"):
                if role not in target.list_roles():
                    target.create_role(role)
                for grant in grants:
                    with self._step(f"grant of {grant.privilege} on {grant.database}.{grant.object_name} to {role}"):
                        catalog_copy.copy_grant(target, access, role, grant)
        for user, roles in access.users.items():
            if user not in target.list_users():
                write_error(f"Create the user {user}, and run the command again to grant its roles.\n")
                continue
            for role in roles:
                with self._step(f"role {role} of user {user}"):
                    target.grant_role(user, role)

    def _describe_counts(self) -> Iterator[str]:
        width = max(map(len, ["collection", *self._counts]))
        yield f"{'collection':<{width}} {'source':>13} {'target':>13}"
        for title, counts in self._counts.items():
            if counts is None:
                yield f"{title:<{width}} {'':>13} {'failed':>13}"
                continue
            note = ""
            if counts.source != counts.target:
                note = "  the source has repeated primary keys, or has changed"
            yield f"{title:<{width}} {counts.source:>13,} {counts.target:>13,}{note}"


def _spelled(database: str) -> str:
    """Return "" for the default database, which leaves the choice to the path of a server's URI."""
    return "" if database == DEFAULT_DATABASE else database


def _full_name(database: DatabasePlan, collection: str) -> str:
    return collection if database.name == DEFAULT_DATABASE else f"{database.name}.{collection}"
