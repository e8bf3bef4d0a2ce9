"""File systems of other kinds, mounted from a file: sticks have no hard links, whatever the machine's own disk has."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

PACKAGES = {"vfat": "dosfstools", "exfat": "exfat-fuse exfatprogs", "ext4": "e2fsprogs"}
KINDS = tuple(PACKAGES)
VOLUME_BYTES = 256 << 20


@contextmanager
def mounted(kind: str, folder: Path) -> Iterator[Path]:
    """A fresh volume of this kind for as long as the block lasts. Skips the test where there can be none."""
    make = shutil.which(f"mkfs.{kind}")
    known = [kind] if kind in Path("/proc/filesystems").read_text().split() else []
    known += [f"{kind}-fuse"] if shutil.which(f"mount.{kind}-fuse") else []
    if os.geteuid() != 0 or make is None or not known:
        pytest.skip(f"needs root and {kind}: apt-get install {PACKAGES[kind]}")
    image, place = folder / "image", folder / "mounted"
    with image.open("wb") as file:
        file.truncate(VOLUME_BYTES)
    place.mkdir()
    subprocess.run([make, image], check=True, capture_output=True)
    if subprocess.run(["mount", "-t", known[0], "-o", "loop", image, place], capture_output=True).returncode:
        pytest.skip("needs the right to mount")
    try:
        yield place
    finally:
        subprocess.run(["umount", place], check=True)
