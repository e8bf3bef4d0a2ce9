"""Lists the files of a store while its server runs."""

from __future__ import annotations

import fnmatch
import os
from pathlib import Path


def find_files(directory: Path, pattern: str = "*") -> list[Path]:
    """Return the matching files at any depth. Unlike `Path.rglob`, this skips a directory that is deleted meanwhile."""
    return [Path(parent, name) for parent, _, names in os.walk(directory) for name in fnmatch.filter(names, pattern)]
