"""The columns that Spark, Ray and others store in the names of directories, such as `tenant=7/`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import unquote

INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,17}")
"""A value that is read as an integer. One with leading zeros is text."""
_NULL: Final = "__HIVE_DEFAULT_PARTITION__"


def parse_directories(directories: Iterable[str]) -> dict[str, str | None]:
    """Return the values that these directories name, by column."""
    pairs = (directory.split("=", 1) for directory in directories if "=" in directory)
    return {unquote(name): None if value == _NULL else unquote(value) for name, value in pairs}
