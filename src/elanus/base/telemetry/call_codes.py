"""The codes under which calls are counted, where no error supplies one. They are Milvus's."""

from __future__ import annotations

from typing import Final

ABANDONED_CODE: Final = 10000
"""The caller cancelled the call, or disconnected, before the reply existed."""
EXPIRED_CODE: Final = 10001
"""The caller's deadline passed before the reply existed."""
