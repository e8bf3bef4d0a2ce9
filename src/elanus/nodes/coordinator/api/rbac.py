"""Coordinator handlers for RBAC. Each change is committed under the leader's term, then pushed to the proxies."""

from __future__ import annotations

import msgspec

from elanus.access.changes import lengthens_description
from elanus.access.grants import with_renamed, without_database
from elanus.access.policy import FIRST_POLICY, ROOT, Policy, User
from elanus.access.privileges import ACT_AS_PRINCIPAL
from elanus.access.restore import PolicyChange, revokes_access
from elanus.meta.access import fetch_policy
from elanus.meta.catalog import run
from elanus.meta.store import Transaction
from elanus.model.errors import BadParameterError
from elanus.nodes.cluster.protocol_version import CHECKS_PRINCIPALS
from elanus.nodes.coordinator.api.base import Service, confirmed, uninterrupted
from elanus.nodes.coordinator.enforcement.policy_propagation import PolicyPropagator
from elanus.nodes.coordinator.leader import Leader


class AccessControl(Service):
    """Stores the RBAC policy and propagates it to the proxies."""

    _propagator: tuple[Leader, PolicyPropagator] | None = None
    _pushed_version = FIRST_POLICY.version

    @property
    def propagator(self) -> PolicyPropagator:
        """The tracker of proxies that cache the policy, for the current term."""
        leader = self.leader
        if self._propagator is None or self._propagator[0] is not leader:
            self._propagator = leader, PolicyPropagator(leader.context.runtime, leader.peers)
        return self._propagator[1]

    # --- reading ----------------------------------------------------------------------------------------------------
    @confirmed
    async def policy(self) -> Policy:
        return (await fetch_policy(self.leader.context.meta)).policy

    async def lend_policy(self, node_id: int, known_version: int) -> Policy | None:
        self.propagator.record_refresh(node_id, known_version)
        policy: Policy = await self.policy()
        return policy if policy.version > known_version else None

    # --- changing ---------------------------------------------------------------------------------------------------
    async def set_first_password(self, password_hash: str) -> None:
        async with self.ddl.exclusive():
            leader = self.leader
            known = await fetch_policy(leader.context.meta)
            if known.stored is None:
                root = User(name=ROOT, password_hash=password_hash)
                first = msgspec.structs.replace(FIRST_POLICY, users=(root,))
                await run(leader.context.meta, await leader.ddl_lock.logged(known.changed(first)), (leader.guard,))

    @uninterrupted
    async def change_policy(self, request: PolicyChange) -> None:
        leader, propagator = self.leader, self.propagator
        async with self.ddl.exclusive():
            old = await fetch_policy(leader.context.meta)
            updated = request.apply(old.policy)
            if old.is_half_full and lengthens_description(request, old.policy):
                raise BadParameterError(
                    "the record of all users, roles and grants is half full, and the rest is kept for new ones: "
                    "send a description that is no longer than the stored one"
                )
            if any(ACT_AS_PRINCIPAL in group.privileges for group in updated.groups):
                # The previous release ignores a grant of an unknown privilege, but fails on a group that has one.
                feature = f"{ACT_AS_PRINCIPAL} can be granted to a role now, but a privilege group that contains it"
                leader.context.protocol.require(CHECKS_PRINCIPALS, feature)
            leader.counts.check_policy(old.policy, updated)
            changed = await leader.ddl_lock.logged(old.changed(updated))
            await run(leader.context.meta, changed, (leader.guard,))
            new = (await fetch_policy(leader.context.meta)).policy
        await propagator.push(new)
        if revokes_access(request):
            await propagator.wait_for(new.version)

    async def moved_grants(self, old: tuple[str, str], new: tuple[str, str]) -> Transaction:
        """Return the transaction that moves a collection's grants to its new (database, name)."""
        known = await fetch_policy(self.leader.context.meta)
        return known.changed(with_renamed(known.policy, old, new))

    async def dropped_grants(self, database: str) -> Transaction:
        """Return the transaction that removes a database's grants."""
        known = await fetch_policy(self.leader.context.meta)
        return known.changed(without_database(known.policy, database))

    async def push_policy(self) -> None:
        """Push the policy to the proxies after a drop or rename.

        Does not wait for unreachable proxies: the old name no longer exists, so a stale grant exposes nothing.
        """
        policy = (await fetch_policy(self.leader.context.meta)).policy
        if policy.version != self._pushed_version:
            self._pushed_version = policy.version
            await self.propagator.push(policy)
