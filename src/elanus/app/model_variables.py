"""The environment variables that give models their keys and addresses. A helper keeps those that it started with.

A client and its helper compare digests of them on their private connection. Nothing is written to a file.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

_NAMES: Final = re.compile(
    r"ELANUS_MODELS_\w+"
    r"|MILVUS(AI)?_\w+_(API_KEY|RESOURCE_NAME|ACCESS_KEY_ID|SECRET_ACCESS_KEY|APPLICATION_CREDENTIALS)"
    r"|HF_(TOKEN|ENDPOINT|HOME|HUB_OFFLINE)",
    re.ASCII,
)
"""Not every `MILVUS_` variable: applications keep their own settings, such as `MILVUS_URI`, under that prefix."""
_KEYS_FILE: Final = "ELANUS_MODELS_KEYS_FILE"


class ModelVariablesWarning(RuntimeWarning):
    """A store's helper lacks a variable for models that this process sets, and cannot be restarted now."""


def digest_model_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return a digest of each such variable that has a value, by name. That of the keys file changes with the file."""
    names = [name for name in environment if _NAMES.fullmatch(name) and environment[name]]
    return {name: hashlib.sha256(_describe(name, environment[name])).hexdigest() for name in names}


def _describe(name: str, value: str) -> bytes:
    if name == _KEYS_FILE:
        with suppress(OSError):  # The helper reports a file that it cannot read.
            status = os.stat(value)
            value += f" {status.st_size} {status.st_mtime_ns}"
    return os.fsencode(f"{name}={value}")
