"""A query iterator, as an SDK runs one."""

from __future__ import annotations

from dataclasses import dataclass, field

from elanus.model.requests import Consistency, QueryRequest
from elanus.testing.client import STRONG, Client, python_values


@dataclass
class Pages:
    """Reads the `value` field by key, in pages at the timestamp of the first."""

    client: Client
    timestamp: int = 0
    last_key: int = -1
    params: dict[str, str] = field(default_factory=dict)

    async def next(self, limit: int = 1000) -> dict[int, int]:
        values = await self._read(self.last_key, limit)
        self.last_key = max(values, default=self.last_key)
        return values

    async def read_all(self) -> dict[int, int]:
        """Return all rows at the timestamp, wherever the iterator is."""
        return await self._read(-1, 10_000)

    async def _read(self, after: int, limit: int) -> dict[int, int]:
        consistency = Consistency(guarantee_timestamp=self.timestamp) if self.timestamp else STRONG
        request = QueryRequest(
            collection=self.client.name,
            filter=f"id > {after}",
            output_fields=("id", "value"),
            consistency=consistency,
            params={"iterator": "True", "limit": str(limit), **self.params},
        )
        reply = await self.client.proxy.query(request)
        self.timestamp = self.timestamp or reply.session_timestamp
        columns = {output.field.name: python_values(output.column) for output in reply.fields}
        return dict(zip(columns["id"], columns["value"], strict=True))
