"""pytest's log capture survives a thread that imports a library between two tests."""

from __future__ import annotations

import logging

import pytest
from _pytest.logging import catching_logs


def test_a_logger_may_be_created_while_the_capture_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    logger = logging.getLogger(__name__)
    monkeypatch.setattr(logger, "propagate", False)
    monkeypatch.setattr(logger, "addHandler", lambda _: logger.getChild("late"))
    with catching_logs(logging.NullHandler()):
        assert f"{__name__}.late" in logging.Logger.manager.loggerDict
