"""Who may name a principal or skip the row policies.

The RBAC check precedes the lookup of the collection, so it only marks a request that lacks the privilege. The mark
becomes a refusal where the row policies are applied, and has no effect on a collection without them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from elanus.access.authorize import Authorizer
from elanus.access.policy import ANY, PUBLIC, Policy
from elanus.access.privileges import ACT_AS_PRINCIPAL
from elanus.model.errors import NotPermittedError
from elanus.model.requests import RowRequest

_ROW_PRIVILEGES: Final = ("Query", "Search", "Insert", "Upsert", "Delete", "Import")

type _Scope = tuple[str, str]
"""The names of a database and a collection. In a grant, either may be `*`."""


def check_privileges(request: RowRequest, database: str) -> None:
    """Raise NotPermittedError if access control has marked this request on a protected collection."""
    if request.skip_denied_to:
        raise NotPermittedError("SkipRLS", request.skip_denied_to, database)
    if user := request.principal_denied_to:
        error = NotPermittedError(ACT_AS_PRINCIPAL, user, database)
        remedy = f"name {user} as rls_principal, or grant {ACT_AS_PRINCIPAL} on the collection to a role of this user"
        raise error.with_message(f"{error.message}: {remedy}")


def list_confined_users(policy: Policy, protected: Iterable[_Scope]) -> list[str]:
    """Return the users who may read or write the rows of a protected collection, but only as their own principal.

    The search starts from each user's grants, since a store may have a user and a collection for every tenant.
    """
    covered = defaultdict[_Scope, list[_Scope]](list)
    for database, name in protected:
        for scope in ((database, name), (database, ANY), (ANY, name), (ANY, ANY)):
            covered[scope].append((database, name))
    granted = defaultdict[str, set[_Scope]](set)
    for grant in policy.grants:
        granted[grant.role].add((grant.database, grant.object_name))
    rights = Authorizer(policy)

    def is_confined(user: str, scope: _Scope) -> bool:
        uses_rows = any(rights.allows(user, privilege, *scope) for privilege in _ROW_PRIVILEGES)
        return uses_rows and not rights.allows(user, ACT_AS_PRINCIPAL, *scope)

    def has_confined_grant(user: str, roles: Iterable[str]) -> bool:
        scopes = (scope for role in roles for scope in granted[role] if is_confined(user, scope))
        return any(is_confined(user, collection) for scope in scopes for collection in covered[scope])

    return sorted(user.name for user in policy.users if has_confined_grant(user.name, (*user.roles, PUBLIC)))
