"""Plug-in index types, registered under the entry point group `elanus.indexes`.

The entry point's name is the index type's name, in any case. Its value is a class that takes no constructor arguments
and implements `contract.FileIndexType`. A plug-in is imported only when a definition or a file names it. Built-in types
cannot be overridden.
"""

from __future__ import annotations

from functools import cache
from typing import Final, cast

from elanus.base.entry_points import ExtensionError, load_extension
from elanus.index.contract import FileIndexType
from elanus.index.errors import IndexParameterError

GROUP: Final = "elanus.indexes"


@cache
def find_extension(upper_name: str) -> FileIndexType | None:
    """Return the plug-in type with this name, or None. Raises IndexParameterError if it cannot be loaded."""
    try:
        return cast("FileIndexType | None", load_extension(GROUP, upper_name))
    except ExtensionError as error:
        raise IndexParameterError(f"index type {error.message}") from error
