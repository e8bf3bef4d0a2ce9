"""Shares the node tests' helpers with the endurance tests, and silences the SDK's logging about killed servers."""

from __future__ import annotations

import logging

import pytest


@pytest.fixture(autouse=True)
def quiet_sdk() -> None:
    logging.getLogger("pymilvus").setLevel(logging.CRITICAL + 1)
