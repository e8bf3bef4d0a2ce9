"""Stops pyarrow from importing pandas.

On its first conversion from or to NumPy, pyarrow imports pandas if it is installed (pymilvus depends on it), which
wastes 0.6 s and 60 MB. It checks once and caches the result, so this module triggers the check while pandas is hidden.
A later `to_pandas` checks again and finds it.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

import pyarrow as pa


class _PandasBlocker(MetaPathFinder):
    """A meta path finder that reports pandas as missing."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname == "pandas":
            raise ModuleNotFoundError("pandas is hidden while pyarrow looks for it", name=fullname)
        return None


def prevent_pandas_import() -> None:
    """Trigger pyarrow's check with pandas hidden. Call before the first conversion; a no-op if pandas is imported."""
    if "pandas" in sys.modules:
        return
    finder = _PandasBlocker()
    sys.meta_path.insert(0, finder)
    try:
        pa.array([0]).to_numpy()
    finally:
        sys.meta_path.remove(finder)
