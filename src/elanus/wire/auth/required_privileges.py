"""The privilege that a call requires, and the filters that hide unauthorized entries from listings."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from elanus.access.authorize import Rights
from elanus.model.requests import CollectionReply, DatabaseReply
from elanus.quotas.storage import StoredSize


@dataclass(frozen=True, slots=True)
class Need:
    """The privilege that a call requires.

    `privilege` is Milvus's name for it; if it is empty, any authenticated user may call. `fields` are the request
    attributes that name the objects, one or several each; without any, the call applies to the whole server or
    database. `into` is the attribute that names a second database, on all of which the privilege is also required.
    """

    privilege: str = ""
    fields: tuple[str, ...] = ()
    into: str = ""
    is_open_otherwise: bool = False
    """Whether a request that names no collection needs no privilege."""


ANYBODY: Final = Need()
DESCRIBE_IF_NAMED: Final = Need("DescribeCollection", ("collection",), is_open_otherwise=True)


def needs(privilege: str, *fields: str, into: str = "") -> Need:
    """Return the `Need` for a row of the RPC table."""
    return Need(privilege, fields, into)


def seen_collections(rights: Rights, user: str, replies: tuple[CollectionReply, ...]) -> tuple[CollectionReply, ...]:
    """Return the collections on which the user has some grant."""
    return tuple([reply for reply in replies if rights.sees_collection(user, reply.database, reply.name)])


def seen_databases(rights: Rights, user: str, replies: tuple[DatabaseReply, ...]) -> tuple[DatabaseReply, ...]:
    """Return the databases in which the user has some grant."""
    return tuple([reply for reply in replies if rights.sees_database(user, reply.name)])


def seen_sizes(rights: Rights, user: str, sizes: tuple[StoredSize, ...] | None) -> tuple[StoredSize, ...] | None:
    """Return the sizes of the collections on which the user has some grant. None is passed through."""
    if sizes is None:
        return None
    return tuple([size for size in sizes if rights.sees_collection(user, size.database, size.collection)])
