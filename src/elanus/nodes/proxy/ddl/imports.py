"""Validates bulk imports, with Milvus's error messages."""

from __future__ import annotations

from typing import Final

from elanus.model.errors import BadParameterError, ImportFailedError, UnsupportedError
from elanus.model.imports import (
    AUTO_COMMIT,
    WAIT_FOR_INDEX,
    WRITE_MODE,
    WRITE_MODES,
    ImportRequest,
    is_prefix,
    timeout_s_of,
)
from elanus.nodes.proxy.ddl.names import check_collection, check_partition_name
from elanus.objects.import_sources import is_own_name, is_url
from elanus.rows.files import kind_of

FILES_MAX: Final = 1024
"""Maximum file groups per request."""
NAME_BYTES_MAX: Final = 512 * 1024
"""Maximum total size of a request's file names and options."""
IDEMPOTENCY_KEY_BYTES_MAX: Final = 256
SERVED_OPTIONS: Final = frozenset(("timeout", "sep", "nullkey", AUTO_COMMIT, WAIT_FOR_INDEX, WRITE_MODE))
IDLE_OPTIONS: Final = {
    "backup": "false",
    "l0_import": "false",
    "skip_disk_quota_check": "false",
    "bucket": "",
}
"""Options that are accepted only with these values, which match the default behaviour."""


def check_import(request: ImportRequest) -> None:
    """Validate the files and options of a bulk import."""
    check_collection(request)
    if request.partition:
        check_partition_name(request.partition)
    if not request.groups or not all(request.groups):
        raise ImportFailedError("unexpected file type, files=[]")
    if len(request.groups) > FILES_MAX:
        raise ImportFailedError(
            f"The max number of import files should not exceed {FILES_MAX}, but got {len(request.groups)}"
        )
    names = [name for group in request.groups for name in group]
    if sum(len(text.encode()) for text in (*names, *request.options.values())) > NAME_BYTES_MAX:
        raise ImportFailedError(f"the names of the files and the options have more than {NAME_BYTES_MAX} bytes")
    for group in request.groups:
        if len(group) > 1 or not is_prefix(group[0]):
            kind_of(group)
    own_names = (name for name in names if not is_url(name))  # The coordinator knows which URLs are allowed.
    unknown = next((name for name in own_names if not is_own_name(name)), None)
    if unknown is not None:
        raise ImportFailedError(
            f"{unknown} is not a file to import: give a path in the server's object store, without hidden parts"
        )
    _check_options(request)
    key = request.idempotency_key
    if len(key) > IDEMPOTENCY_KEY_BYTES_MAX or not (key.isascii() and key.isprintable()):
        raise BadParameterError(f"an idempotency key has at most {IDEMPOTENCY_KEY_BYTES_MAX} printable ASCII bytes")


def _check_options(request: ImportRequest) -> None:
    for name, value in request.options.items():
        if name not in SERVED_OPTIONS and IDLE_OPTIONS.get(name) != value.lower():
            raise UnsupportedError(f"the import option {name}={value}")
    if request.options.get(WAIT_FOR_INDEX, "true") not in ("true", "false"):
        raise ImportFailedError(f"the import option {WAIT_FOR_INDEX} must be true or false")
    if request.options.get(AUTO_COMMIT, "true").lower() not in ("true", "false"):
        raise ImportFailedError(f"the import option {AUTO_COMMIT} must be true or false")
    if request.options.get(WRITE_MODE, WRITE_MODES[0]).lower() not in WRITE_MODES:
        raise ImportFailedError(f"the import option {WRITE_MODE} must be {' or '.join(WRITE_MODES)}")
    timeout_s_of(request.options)  # rejects an invalid duration
    separator = request.options.get("sep", ",")
    if len(separator) != 1 or not separator.isascii() or separator in '"\r\n\0':
        raise ImportFailedError(f"unsupported csv separator: {separator!r}")
