"""How a standalone server and its read workers find each other."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import msgspec


class PrimaryAddress(msgspec.Struct, frozen=True):
    """Where workers find the primary: the address of its roles, and the socket directory."""

    address: str
    cluster_id: str
    folder: str


@dataclass(frozen=True, slots=True)
class ReadWorkerConfig:
    """Enables read workers. `directory` is a private socket directory; `notify` receives the primary's address."""

    directory: str
    notify: Callable[[PrimaryAddress], None]
