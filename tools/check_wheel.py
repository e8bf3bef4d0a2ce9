"""Build the wheel and use it as a user would: `python tools/check_wheel.py`.

The wheel is installed alone into a fresh environment, once with the oldest and once with the newest supported pymilvus,
and runs the demo and an embedded store.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
WHEEL_BYTES_MAX = 9 * 1024 * 1024
"""A little above the source and the sample data, so that a large file does not get in by accident."""
COMPILED = "from elanus.base.jit import is_compiled; print(is_compiled())"
EMBEDDED = "import elanus; client = elanus.connect('store'); print(client.list_collections()); client.close()"
PYMILVUS = ("pymilvus==2.6.6", "pymilvus>=3")
"""Requirements for the oldest supported pymilvus and the newest."""


def run(*command: str | Path, cwd: str) -> str:
    """Run a command that must succeed and return its standard output."""
    return subprocess.run(
        [str(word) for word in command], cwd=cwd, check=True, text=True, stdout=subprocess.PIPE
    ).stdout


def build(directory: str) -> Path:
    """Build the wheel and check its contents."""
    run(sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "-w", directory, ROOT, cwd=directory)
    (wheel,) = Path(directory).glob("*.whl")
    names = zipfile.ZipFile(wheel).namelist()
    if not wheel.name.endswith("-py3-none-any.whl"):
        raise SystemExit(f"{wheel.name} is not a pure-Python wheel")
    if wheel.stat().st_size > WHEEL_BYTES_MAX:
        raise SystemExit(f"{wheel.name} has {wheel.stat().st_size} bytes")
    for needed in ("elanus/app/sample/packages.parquet", "elanus/console/static/index.html", "elanus/py.typed"):
        if needed not in names:
            raise SystemExit(f"{wheel.name} lacks {needed}")
    (metadata,) = (name for name in names if name.endswith(".dist-info/METADATA"))
    if metadata.replace("METADATA", "licenses/NOTICE") not in names:
        raise SystemExit(f"{wheel.name} lacks the notice of its data's terms")
    if links := re.findall(r"\]\((?!https?:)[^)]*\)", zipfile.ZipFile(wheel).read(metadata).decode()):
        raise SystemExit(f"the description of {wheel.name} has links that a package index cannot resolve: {links}")
    if strays := [name for name in names if not name.startswith(("elanus/", "elanus-"))]:
        raise SystemExit(f"{wheel.name} carries {strays}")
    return wheel


def use(wheel: Path) -> Iterator[str]:
    """Install into a fresh environment and run the demo with each client, yielding a line per run."""
    with tempfile.TemporaryDirectory() as directory:
        run(sys.executable, "-m", "venv", "env", cwd=directory)
        scripts = Path(directory) / "env" / "bin"
        for requirement in PYMILVUS:
            run("sh", ROOT / "tools" / "install.sh", scripts / "python", wheel, requirement, cwd=directory)
            shown = run(scripts / "elanus", "demo", cwd=directory)
            if "How to go on" not in shown:
                raise SystemExit(f"the demo of the installed wheel ended early:\n{shown}")
            if (output := run(scripts / "python", "-c", EMBEDDED, cwd=directory).strip()) != "[]":
                raise SystemExit(f"a new store without a server said {output}")
            yield f"{requirement}: {run(scripts / 'elanus', '--version', cwd=directory).strip()} runs its demo"
        if run(scripts / "python", "-c", COMPILED, cwd=directory).strip() != "True":
            raise SystemExit("kernels of the installed wheel are not compiled: DISKANN and sparse vectors are slow")


def main() -> None:
    """Check the wheel, exiting with a message on failure."""
    with tempfile.TemporaryDirectory() as directory:
        wheel = build(directory)
        sys.stdout.write(f"{wheel.name}: {wheel.stat().st_size} bytes\n")
        for output in use(wheel):
            print(output, flush=True)


if __name__ == "__main__":
    main()
