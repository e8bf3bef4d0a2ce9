"""Coverage-guided fuzzing of the parsers in this project, with atheris (`pip install atheris`).

    python -m tests.fuzz.parsers                        every target for a minute
    python -m tests.fuzz.parsers filter --seconds 600   one target for longer

A target may return a value or raise an `ElanusError`. Any other exception, a crash or a hang is a finding; atheris
writes its input to a `crash-*` or `timeout-*` file in the working directory.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from importlib import import_module
from pathlib import Path

NAMES = (
    "filter",
    "rest_body",
    "http2",
    "direct",
    "wal_record",
    "wal_record_head",
    "manifest",
    "index_file",
    "backup",
    "geometry",
    "pattern",
)
INPUT_BYTES_MAX = 4096
INPUT_S_MAX = 20


def fuzz(name: str, seconds: int) -> None:
    """Fuzz one target in this process, which atheris then ends."""
    atheris = import_module("atheris")
    with atheris.instrument_imports(include=["elanus"], enable_loader_override=False):
        targets = import_module("tests.fuzz.targets")
    target = targets.TARGETS[name]
    corpus = Path(tempfile.mkdtemp(prefix=f"elanus-fuzz-{name}"))
    for number, seed in enumerate(target.seeds()):
        (corpus / str(number)).write_bytes(seed)
    options = (f"-max_total_time={seconds}", f"-max_len={INPUT_BYTES_MAX}", f"-timeout={INPUT_S_MAX}", "-verbosity=0")
    atheris.Setup([sys.argv[0], str(corpus), "-print_final_stats=1", *options], target.run)
    atheris.Fuzz()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("target", nargs="?", choices=NAMES)
    parser.add_argument("--seconds", type=int, default=60)
    provided = parser.parse_args()
    if provided.target:
        fuzz(provided.target, provided.seconds)
    command = [sys.executable, "-m", "tests.fuzz.parsers", f"--seconds={provided.seconds}"]
    failed = [name for name in NAMES if subprocess.run([*command, name], check=False).returncode]
    sys.exit(f"findings in: {', '.join(failed)}" if failed else 0)


if __name__ == "__main__":
    main()
