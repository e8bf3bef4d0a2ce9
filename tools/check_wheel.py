"""Build the wheel and use it as a user would: `python tools/check_wheel.py`.

The wheel is installed alone into a fresh environment, once with the oldest and once with the newest supported pymilvus,
and runs the demo and an embedded store. With the newest supported Python, it runs the README's examples, and imports
and searches a directory, for which it needs the model hub or its cache. $NEWEST_PYTHON selects that interpreter.
"""

from __future__ import annotations

import os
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
NEWEST_VERSION = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())[-1]
DOCUMENTS = {
    "bread.md": "Knead flour, water and yeast.",
    "owls.md": "Owls hunt mice at night.",
    "tax.txt": "File by May.",
}
QUESTION = "nocturnal predators"
"""It shares no word with a document, so only the model can find the owls."""
README_TEST = f"{ROOT}/tests/docs/test_examples.py::test_examples_run[README.md]"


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


def use_with_newest_python(wheel: Path) -> str:
    """Import and search a directory, run the README's examples, and return a line that says so."""
    with tempfile.TemporaryDirectory() as directory:
        run(os.environ.get("NEWEST_PYTHON", f"python{NEWEST_VERSION}"), "-m", "venv", "env", cwd=directory)
        python, elanus = (Path(directory, "env", "bin", name) for name in ("python", "elanus"))
        install = ("sh", ROOT / "tools" / "install.sh", python)
        run(*install, wheel, cwd=directory)
        Path(directory, "notes").mkdir()
        for name, text in DOCUMENTS.items():
            Path(directory, "notes", name).write_text(text)
        try:
            run(elanus, "import", "notes", "--to", "my.db", "--yes", cwd=directory)
            hits = run(elanus, "search", "notes", QUESTION, "--from", "my.db", cwd=directory)
        finally:
            subprocess.run([elanus, "stop", "my.db"], cwd=directory, capture_output=True)
        if not hits.startswith("1. notes/owls.md"):
            raise SystemExit(f"a search for {QUESTION!r} found:\n{hits}")
        run(*install, "pytest", "hypothesis", "psutil", cwd=directory)
        subprocess.run([python, "-m", "pytest", README_TEST], cwd=directory, check=True)
        return f"{run(python, '--version', cwd=directory).strip()} searches a directory, and runs the README's examples"


def main() -> None:
    """Check the wheel, exiting with a message on failure."""
    with tempfile.TemporaryDirectory() as directory:
        wheel = build(directory)
        sys.stdout.write(f"{wheel.name}: {wheel.stat().st_size} bytes\n")
        for output in use(wheel):
            print(output, flush=True)
        print(use_with_newest_python(wheel))


if __name__ == "__main__":
    main()
