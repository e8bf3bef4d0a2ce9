"""The source of neighbouring releases, for tests of upgrades. They run with this environment's dependencies."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from elanus.nodes.cluster.protocol_version import NEWEST_VERSION

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "src/elanus"
COMMIT_0_9 = "d60912f3"
COMMIT_0_8 = "d451c486"
COMMIT_0_7 = "71afa212"
COMMIT_0_6 = "bd817552"
COMMIT_0_5 = "2414ec61"
COMMIT_0_4 = "0db1b732"
PREVIOUS_COMMIT = COMMIT_0_9
EARLY_COMMITS = ("731654c", "8e3d3cd1", "3d98ea92", "e30d570d", "8e179fa0")
RELEASE_COMMITS = (*EARLY_COMMITS, COMMIT_0_4, COMMIT_0_5, COMMIT_0_6, COMMIT_0_7, COMMIT_0_8, COMMIT_0_9)


def previous_release(directory: Path, parent: str = "src", commit: str = PREVIOUS_COMMIT) -> Path:
    """Return the previous release's directory `parent`/elanus, which needs its commit.

    In a shallow clone the test is skipped, or fails if the variable CI is set.
    """
    done = subprocess.run(["git", "-C", ROOT, "archive", f"{commit}:{parent}"], capture_output=True)
    if done.returncode:
        end_test = pytest.fail if os.environ.get("CI") else pytest.skip
        end_test(f"needs the commit {commit}: git fetch --unshallow")
    directory.mkdir()
    subprocess.run(["tar", "-xC", directory], input=done.stdout, check=True)
    return directory / "elanus"


def next_release(directory: Path) -> Path:
    """Return the package directory of a copy of this release whose protocol versions are one higher."""
    package = Path(shutil.copytree(PACKAGE, directory / "elanus"))
    module = package / "nodes/cluster/protocol_version.py"
    text = module.read_text()
    for name, version in (("OLDEST", NEWEST_VERSION), ("NEWEST", NEWEST_VERSION + 1)):
        text, count = re.subn(rf"^({name}_VERSION: Final =) \d+$", rf"\1 {version}", text, flags=re.M)
        assert count == 1
    module.write_text(text)
    return package
