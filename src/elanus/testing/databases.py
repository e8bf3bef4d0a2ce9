"""Removes the database of a test, whatever the test has left in it."""

from __future__ import annotations

from typing import Any

from pymilvus import MilvusException

from elanus.model.errors import SnapshotPinnedError
from elanus.model.properties import DELETION_PROTECTION_PROPERTY, DENIAL_PROPERTY
from elanus.model.schema import DEFAULT_DATABASE


def drop_whole_database(client: Any, name: str) -> None:
    """Drop a database, if it exists, with its collections, aliases and snapshots, even if they are protected.

    A snapshot stays if it is pinned, or if its collection was dropped before. No other database shows it.
    """
    if name not in client.list_databases():
        return
    if denials := [key for key in client.describe_database(name) if key.startswith(DENIAL_PROPERTY)]:
        client.drop_database_properties(name, denials)
    client.use_database(name)
    try:
        for collection in client.list_collections():
            _drop_collection(client, collection)
            if hasattr(client, "list_snapshots"):  # pymilvus 2.6 has no snapshots.
                _drop_snapshots(client, collection)
    finally:
        client.use_database(DEFAULT_DATABASE)
    client.drop_database(name)


def _drop_collection(client: Any, name: str) -> None:
    description = client.describe_collection(name)
    if DELETION_PROTECTION_PROPERTY in description["properties"]:
        client.alter_collection_properties(name, {DELETION_PROTECTION_PROPERTY: "false"})
    for alias in description["aliases"]:
        client.drop_alias(alias)
    client.drop_collection(name)


def _drop_snapshots(client: Any, collection: str) -> None:
    for name in client.list_snapshots(collection):
        try:
            client.drop_snapshot(name, collection)
        except MilvusException as error:
            if error.code != SnapshotPinnedError.code:
                raise
