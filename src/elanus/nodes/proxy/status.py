"""Reports the state of the server to clients."""

from __future__ import annotations

from elanus.base.errors import ElanusError
from elanus.nodes.protocols.contracts import Coordinator, Restriction
from elanus.nodes.proxy.admission import CallAdmission
from elanus.nodes.proxy.shard_router import ShardRouter
from elanus.nodes.proxy.writes.ids import IdSource
from elanus.quotas.errors import DiskQuotaError


class ServerStatus:
    """The server's time, its health, and the calls that it currently refuses."""

    def __init__(self, coordinator: Coordinator, routes: ShardRouter, admission: CallAdmission) -> None:
        self._coordinator = coordinator
        self._routes = routes
        self._admission = admission
        self._client_ids = IdSource(coordinator)

    async def allocate_client_id(self) -> int:
        """Return an id for a new connection. A timestamp, as in Milvus, would cost a write to the meta store."""
        return int((await self._client_ids.draw(1)).values[0])

    async def allocate_timestamp(self) -> int:
        return (await self._coordinator.allocate_timestamps()).first

    async def unhealthy_reasons(self) -> tuple[str, ...]:
        try:
            await self._coordinator.list_databases()
        except ElanusError as error:
            return (f"coordinator: {error.message}",)
        return ()

    async def restrictions(self) -> tuple[Restriction, ...]:
        shortages = await self._routes.shortages()
        if all(database.is_full for database in await self._coordinator.list_databases()):
            shortages.append(str(DiskQuotaError()))
        return (*self._admission.denied_calls(), *(Restriction("DenyToWrite", reason) for reason in shortages))
