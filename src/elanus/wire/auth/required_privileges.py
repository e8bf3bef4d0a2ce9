"""What access control asks of a call: a privilege, the objects that the request names, and of a list what is shown."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from elanus.access.authorize import Rights
from elanus.model.requests import CollectionReply, DatabaseReply
from elanus.quotas.storage import StoredSize


@dataclass(frozen=True, slots=True)
class Need:
    """`privilege`: Milvus's name of it; empty: whoever has a password may. `fields`: members of the request that name
    the objects, each one or several; without any, the call is about the server or a database as a whole. `into`: the
    member that names another database, in all of which the privilege is needed, too."""

    privilege: str = ""
    fields: tuple[str, ...] = ()
    into: str = ""


ANYBODY: Final = Need()


def needs(privilege: str, *fields: str, into: str = "") -> Need:
    """A row's entry."""
    return Need(privilege, fields, into)


def seen_collections(rights: Rights, user: str, replies: tuple[CollectionReply, ...]) -> tuple[CollectionReply, ...]:
    """Those that the user was granted something on."""
    return tuple([reply for reply in replies if rights.sees_collection(user, reply.database, reply.name)])


def seen_databases(rights: Rights, user: str, replies: tuple[DatabaseReply, ...]) -> tuple[DatabaseReply, ...]:
    """Those in which the user was granted something."""
    return tuple([reply for reply in replies if rights.sees_database(user, reply.name)])


def seen_sizes(rights: Rights, user: str, sizes: tuple[StoredSize, ...] | None) -> tuple[StoredSize, ...] | None:
    """Those of such collections; None, which tells of no collection, as it is."""
    if sizes is None:
        return None
    return tuple([size for size in sizes if rights.sees_collection(user, size.database, size.collection)])
