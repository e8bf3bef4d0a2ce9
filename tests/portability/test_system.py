"""This machine's operating system and file system pass their conformance suites."""

from __future__ import annotations

from pathlib import Path

import pytest

from elanus.base.platform import SYSTEM
from elanus.base.runtime.system import local_files
from elanus.testing.conformance import files, platform
from elanus.testing.conformance.cases import case_name


@pytest.mark.slow
@pytest.mark.parametrize("case", platform.CASES, ids=case_name)
def test_system(case: platform.Case, tmp_path: Path) -> None:
    case(SYSTEM, SYSTEM.absolute_path(tmp_path))


@pytest.mark.parametrize("case", files.CASES, ids=case_name)
def test_files_below_a_long_path(case: files.Case, tmp_path: Path) -> None:
    directory = SYSTEM.absolute_path(tmp_path) + f"/größe 日本 {'x' * 90}" * 3
    local_files().make_directory(directory)
    case(local_files(), directory)
