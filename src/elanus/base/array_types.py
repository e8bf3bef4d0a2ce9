"""Type aliases for NumPy arrays by dtype, as used in kernel signatures."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

Floats32 = npt.NDArray[np.float32]
Floats64 = npt.NDArray[np.float64]
Ints32 = npt.NDArray[np.int32]
Ints64 = npt.NDArray[np.int64]
Uints8 = npt.NDArray[np.uint8]
Uints16 = npt.NDArray[np.uint16]
Uints32 = npt.NDArray[np.uint32]
Uints64 = npt.NDArray[np.uint64]
