"""The whole RBAC state as one value, which the coordinator produces and every proxy caches in full."""

from __future__ import annotations

from typing import Final

import msgspec

ANY = "*"
ROOT = "root"
ADMIN = "admin"
PUBLIC = "public"


class ApiKey(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A stored API key. `digest` is the SHA-256 of its token. `expires_ms` is 0 if it never expires."""

    key_id: str
    digest: str
    description: str = ""
    created_ms: int = 0
    expires_ms: int = 0


class User(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A user. `password_hash` is a bcrypt hash in Milvus's format."""

    name: str
    password_hash: str
    roles: tuple[str, ...] = ()
    description: str = ""
    created_ms: int = 0
    modified_ms: int = 0
    keys: tuple[ApiKey, ...] = ()

    def __repr__(self) -> str:
        return f"User({self.name!r})"


class Role(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A role. Every user has `public`, and `admin` may do everything."""

    name: str
    description: str = ""


class Grant(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A privilege granted to a role.

    `object_type` is `Collection`, `Global` or `User`. `object_name` and `database` may be `*`. `privilege` is the name
    of a privilege or group as clients write it, such as `Insert`.
    """

    role: str
    object_type: str
    object_name: str
    privilege: str
    database: str = "default"
    grantor: str = ""


class PrivilegeGroup(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A custom privilege group."""

    name: str
    privileges: tuple[str, ...] = ()


class Policy(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """All users, roles, grants and groups. `version` increases with every change."""

    version: int = 0
    users: tuple[User, ...] = ()
    roles: tuple[Role, ...] = ()
    grants: tuple[Grant, ...] = ()
    groups: tuple[PrivilegeGroup, ...] = ()


FIRST_POLICY: Final = Policy(
    version=1,
    users=(User(name=ROOT, password_hash="$2b$10$PUvfZlTxGELfXVHzZETzau4DaO5lxy0I5tfos2r.4abbTBVq4d0DG"),),
    roles=(Role(name=ADMIN), Role(name=PUBLIC)),
    grants=(
        Grant(role=PUBLIC, object_type="Global", object_name=ANY, privilege="DescribeCollection", database=ANY),
        Grant(role=PUBLIC, object_type="Global", object_name=ANY, privilege="ListAliases", database=ANY),
        Grant(role=PUBLIC, object_type="Collection", object_name=ANY, privilege="IndexDetail", database=ANY),
    ),
)
"""The policy of a new store, in which `root` has the password `Milvus`."""
