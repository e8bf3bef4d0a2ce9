"""Frees the large arrays of a finished task without stopping the event loop.

Returning memory to the system takes about 10 ms per 100 MB. NumPy and Arrow hold the GIL meanwhile, so it is not enough
to drop their arrays on a thread.
"""

from __future__ import annotations

import ctypes
import sys
from typing import Any, Final

import numpy as np
import pyarrow as pa

from elanus.base.limits import MIB
from elanus.model.columns import Column

STEP_BYTES: Final = 16 * MIB
"""What is freed while the GIL is held."""


class _ArrowArray(ctypes.Structure):
    """The `ArrowArray` of Arrow's C data interface."""

    _fields_ = (
        ("counts", ctypes.c_int64 * 5),
        ("pointers", ctypes.c_void_p * 3),
        ("release", ctypes.CFUNCTYPE(None, ctypes.c_void_p)),
        ("private_data", ctypes.c_void_p),
    )


def free_gradually(garbage: list[Any]) -> None:
    """Empty a list of columns, arrays and buffers. Call it on a thread. What others still refer to stays intact."""
    while garbage:
        value = garbage.pop()
        if type(value) is Column:  # A subclass may compute its values.
            value = value.values
        while isinstance(value, np.ndarray) and isinstance(value.base, np.ndarray):
            value = value.base
        if isinstance(value, np.ndarray):
            unshared = object()
            if value.flags.owndata and sys.getrefcount(value) == sys.getrefcount(unshared):
                _shrink(value)
        elif isinstance(value, pa.Array) and value.get_total_buffer_size() > STEP_BYTES:
            exported = _ArrowArray()
            value._export_to_c(ctypes.addressof(exported))
            del value
            exported.release(ctypes.addressof(exported))  # ctypes releases the GIL for the call.


def _shrink(array: np.ndarray) -> None:
    """Free most of an array that nothing else refers to."""
    while array.nbytes > STEP_BYTES:
        array.resize(array.size - STEP_BYTES // array.itemsize, refcheck=False)
