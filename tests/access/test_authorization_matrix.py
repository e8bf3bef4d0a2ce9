"""Authorization matches the reference for every call and every kind of user."""

from __future__ import annotations

from elanus.wire.rpc_table import CALLS
from tests.access.authorization_cases import LATER, PROTOCOL, USERS, decision, reference


def test_authorization_matches_reference_implementation() -> None:
    different = [
        f"{name} by {user}: {decision(name, user)}"
        for name in CALLS
        if name in PROTOCOL or name in LATER
        for user in USERS
        if decision(name, user) != reference(name, user)
    ]
    assert not different, "\n".join(different)
