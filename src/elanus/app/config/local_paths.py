"""Tells a URL from a local path, so that `s3://bucket/store` never becomes a directory named `s3:`."""

from __future__ import annotations

import os
import re
from typing import Final

from elanus.base.platform import SYSTEM

_URL: Final = re.compile(r"[A-Za-z][A-Za-z0-9+.-]+:/")
"""One letter is a drive of Windows. One slash suffices, because path libraries collapse two."""


def local_path_fault(text: str) -> str:
    """Return why the text is not a local path, or an empty string."""
    if _URL.match(text) is None:
        return ""
    return f"{text} is a URL, but a local directory is needed; for a directory of that name, write ./{text}"


def is_bucket_url(text: str) -> bool:
    """Return whether the text is the URL of a prefix in S3, Azure Blob Storage or Google Cloud Storage."""
    return text.startswith(("s3://", "az://", "gs://"))


def model_reference(model: str) -> str:
    """Return how a function names this model: a directory by its absolute path, since the server works elsewhere."""
    is_directory = bool(model) and os.path.isfile(os.path.join(model, "config.json"))
    return SYSTEM.absolute_path(model) if is_directory else model
