"""Create `.venv/older`, this environment with pymilvus 2.6: `python tools/older_client.py`.

It holds only pymilvus and its dependencies; other packages are found in the environment that runs this script.
"""

from __future__ import annotations

import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

FOLDER = Path(sys.prefix) / "older"
REQUIREMENT = "pymilvus==2.6.17"


def main() -> None:
    """Create the environment, which takes about ten seconds."""
    venv.create(FOLDER, clear=True, symlinks=True)
    python = FOLDER / "bin" / "python"
    (packages,) = FOLDER.glob("lib/python*/site-packages")
    parent = sysconfig.get_path("purelib")
    (packages / "parent.pth").write_text(f"import site; site.addsitedir({parent!r})\n")
    pip = [sys.executable, "-m", "pip", "--python", str(python), "install", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, REQUIREMENT], check=True)


if __name__ == "__main__":
    main()
