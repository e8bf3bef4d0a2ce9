"""File resources: files in the object store that analyzers refer to by name."""

from __future__ import annotations

import msgspec


class FileResource(msgspec.Struct, frozen=True):
    """A registered file. `path` is its key in the server's object store."""

    name: str
    path: str = ""
