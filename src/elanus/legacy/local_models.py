"""Released methods of `LocalModels` that Elanus no longer uses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy.typing as npt

from elanus.functions.encoders.config import Encoding
from elanus.functions.providers.local import LocalModels, ModelChoice, Task, blame_model


async def resolve_revision(self: LocalModels, name: str, revision: str) -> str:
    """Fetch an embedding model, and return its commit or digest; "" for a built-in model or a plug-in."""
    reply = await self.inspect(name, revision, Encoding())
    return "" if reply is None else reply.revision


async def call(
    self: LocalModels,
    group: str,
    name: str,
    task: Task,
    read: Callable[[npt.NDArray[Any]], npt.NDArray[Any]],
    revision: str = "",
    encoding: Encoding | None = None,
    plugin_revision: str = "",
) -> npt.NDArray[Any]:
    """Run the model and return `read` applied to its output. `read` raises ValueError for invalid output."""
    output = await self.run(ModelChoice(group, name, revision, encoding or Encoding(), plugin_revision), task)
    with blame_model(name):
        return read(output)
