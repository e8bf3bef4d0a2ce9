"""Skips the tests that need Linux."""

from __future__ import annotations

from typing import Final

import pytest

from elanus.base.platform import SYSTEM

IS_LINUX: Final = type(SYSTEM).__name__ == "Linux"
"""Asks the platform layer and not `sys.platform`, so that it is also false where Linux imitates another system."""


def needs_linux(reason: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test on other systems."""
    return pytest.mark.skipif(not IS_LINUX, reason=reason)


SHARED_PORT_REASON: Final = "only Linux spreads the connections of one port over processes"
needs_shared_ports: Final = needs_linux(SHARED_PORT_REASON)
