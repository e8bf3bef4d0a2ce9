"""Mounts other file system types from an image file, such as those of USB drives, which lack hard links."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.platforms import IS_LINUX

PACKAGES = {"vfat": "dosfstools", "exfat": "exfat-fuse exfatprogs", "ext4": "e2fsprogs"}
KINDS = tuple(PACKAGES)
VOLUME_BYTES = 256 << 20


@contextmanager
def mounted(kind: str, folder: Path) -> Iterator[Path]:
    """Mount a fresh volume of this type for the block. Skips the test if that is not possible."""
    if not IS_LINUX:
        pytest.skip("mounts an image as Linux does")
    make = shutil.which(f"mkfs.{kind}")
    known = [kind] if kind in Path("/proc/filesystems").read_text().split() else []
    known += [f"{kind}-fuse"] if shutil.which(f"mount.{kind}-fuse") else []
    if os.geteuid() != 0 or make is None or not known:
        pytest.skip(f"needs root and {kind}: apt-get install {PACKAGES[kind]}")
    image, position = folder / "image", folder / "mounted"
    with image.open("wb") as file:
        file.truncate(VOLUME_BYTES)
    position.mkdir()
    subprocess.run([make, image], check=True, capture_output=True)
    if subprocess.run(["mount", "-t", known[0], "-o", "loop", image, position], capture_output=True).returncode:
        pytest.skip("needs the right to mount")
    try:
        yield position
    finally:
        subprocess.run(["umount", position], check=True)
