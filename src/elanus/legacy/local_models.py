"""Released methods of `LocalModels` that Elanus no longer uses."""

from __future__ import annotations

from elanus.functions.encoders.config import Encoding
from elanus.functions.providers.local import LocalModels


async def resolve_revision(self: LocalModels, name: str, revision: str) -> str:
    """Fetch an embedding model, and return its commit or digest; "" for a built-in model or a plug-in."""
    reply = await self.inspect(name, revision, Encoding())
    return "" if reply is None else reply.revision
