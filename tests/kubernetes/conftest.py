"""These tests are collected only if KUBERNETES_GUEST names the guest's directory, as `make test-kubernetes` does."""

from __future__ import annotations

import os

collect_ignore_glob = [] if os.environ.get("KUBERNETES_GUEST") else ["test_*.py"]
