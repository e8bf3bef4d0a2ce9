"""The platform layer: the only code that knows which operating system runs Elanus. `SYSTEM` is this machine's."""

from __future__ import annotations

import sys
from typing import Final

from elanus.base.platform.contract import System

if sys.platform == "win32":
    from elanus.base.platform.windows import Windows as _Local
elif sys.platform == "darwin":
    from elanus.base.platform.macos import MacOS as _Local
elif sys.platform == "linux":
    from elanus.base.platform.linux import Linux as _Local
else:
    from elanus.base.platform.posix import Posix as _Local

SYSTEM: Final[System] = _Local()
