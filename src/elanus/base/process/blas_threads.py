"""Keeps NumPy's BLAS from starting a thread for each core of the machine, none of which a server would use."""

from __future__ import annotations

import os
from importlib import import_module
from typing import Final

_VARIABLE: Final = "OPENBLAS_NUM_THREADS"


def import_numpy_without_threads() -> None:
    """OpenBLAS reads the variable when it is loaded. Child processes, such as a model's, do not inherit it."""
    if _VARIABLE not in os.environ:
        os.environ[_VARIABLE] = "1"
        import_module("numpy")
        del os.environ[_VARIABLE]
