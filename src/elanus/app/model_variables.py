"""The environment variables that give models their keys and addresses. A helper keeps those that it started with.

A client and its helper compare digests of them on their private connection. Nothing is written to a file.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from importlib import import_module
from typing import Final

_NAMES: Final = re.compile(
    r"ELANUS_MODELS_\w+"
    r"|MILVUS(AI)?_\w+_(API_KEY|RESOURCE_NAME|ACCESS_KEY_ID|SECRET_ACCESS_KEY|APPLICATION_CREDENTIALS)"
    r"|HF_(TOKEN|ENDPOINT|HOME|HUB_OFFLINE)",
    re.ASCII,
)
"""Not every `MILVUS_` variable: applications keep their own settings, such as `MILVUS_URI`, under that prefix."""
_OTHER_SETTINGS: Final = re.compile(r"ELANUS_(?!MODELS_|EMBEDDED_|RUNTIME_DIR)\w+", re.ASCII)
"""They cause no restart, but a restart must not lose them. Those of the section `embedded` end with their helper."""
_LOOPBACK: Final = "ELANUS_EMBEDDED_LOOPBACK"
"""Chooses the address that open clients keep, so it counts also when it is not set."""
_KEYS_FILE: Final = "ELANUS_MODELS_KEYS_FILE"


class ModelVariablesWarning(RuntimeWarning):
    """A store's helper lacks a variable for models that this process sets, and cannot be restarted now."""


def digest_model_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return a digest of each such variable that has a value, by name. That of the keys file changes with the file."""
    return _digest(environment, _NAMES)


def digest_all_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Like `digest_model_variables`, with the server's other settings."""
    loopback = hashlib.sha256(_describe(_LOOPBACK, environment.get(_LOOPBACK, ""))).hexdigest()
    return _digest(environment, _NAMES) | _digest(environment, _OTHER_SETTINGS) | {_LOOPBACK: loopback}


def explain_invalid(environment: Mapping[str, str]) -> str:
    """Return why no helper would start with these variables, or an empty string."""
    settings = import_module("elanus.app.config.settings")  # Only a restart is worth the time of this import.
    if environment.get(_KEYS_FILE) and not os.path.isabs(environment[_KEYS_FILE]):
        return f"{_KEYS_FILE} is no absolute path"
    try:
        settings.load(environment=environment).models.allowance(environment)
    except (settings.SettingsError, ValueError) as error:
        return f"a setting is invalid ({error})"
    return ""


def _digest(environment: Mapping[str, str], pattern: re.Pattern[str]) -> dict[str, str]:
    names = [name for name in environment if pattern.fullmatch(name) and environment[name]]
    return {name: hashlib.sha256(_describe(name, environment[name])).hexdigest() for name in names}


def _describe(name: str, value: str) -> bytes:
    if name == _KEYS_FILE:
        with suppress(OSError):  # The helper reports a file that it cannot read.
            status = os.stat(value)
            value += f" {status.st_size} {status.st_mtime_ns}"
    return os.fsencode(f"{name}={value}")
