"""Run Elanus in throwaway environments: `python tools/check_environments.py lowest|newest|integrations|pipelines ...`.

lowest        tools/smoke.py, with every dependency at the lower bound that pyproject.toml declares
newest        tools/smoke.py, with the newest version of every dependency
integrations  the programs in examples/integrations, with the newest versions of their libraries
pipelines     the programs of docs/guides/pipelines.md, on local Ray and Spark; needs Java, the model hub, and
              Linux's `unshare` and `setpriv` with user namespaces
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import tomllib
import venv
from importlib.util import find_spec
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
NOT_FEATURES = ("gpu", "bench", "dev", "korean")
"""Extras that are left out. PyTorch is huge, and the Korean dictionary conflicts with the Japanese one."""
EXAMPLES = sorted((ROOT / "examples" / "integrations").glob("*.py"))
EXAMPLE_OUTPUT = "Owls hunt at night"
NO_TELEMETRY = {"MEM0_TELEMETRY": "False", "HAYSTACK_TELEMETRY_ENABLED": "False", "HF_HUB_OFFLINE": "1"}
RUN_S_MAX = 900
ISOLATED = (
    *("setpriv", "--pdeathsig=KILL"),
    *("unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--fork", "--kill-child"),
    *("sh", "-c", '"$@"; exit $?', "sh"),  # The first process must collect the orphans.
)
"""Runs a command without a network, and ends all of its processes when it or its caller ends or is killed."""


def feature_requirements() -> list[str]:
    """Return the requirements of Elanus and of all its features."""
    extras = PROJECT["optional-dependencies"]
    return [*PROJECT["dependencies"], *(one for name in extras if name not in NOT_FEATURES for one in extras[name])]


def install(directory: Path, *arguments: str) -> Path:
    """Create an environment with these packages and this source tree, and return its interpreter."""
    venv.create(directory / "env", symlinks=True, with_pip=False)
    python = directory / "env" / "bin" / "python"
    (packages,) = directory.glob("env/lib/python*/site-packages")
    (packages / "pip").symlink_to(Path(find_spec("pip").origin).parent)  # much faster than ensurepip
    (packages / "elanus.pth").write_text(f"{ROOT / 'src'}\n")
    subprocess.run(["sh", ROOT / "tools" / "install.sh", python, *arguments], check=True)
    return python


def run(python: Path, program: Path, directory: Path, *arguments: str, is_isolated: bool = False) -> str:
    """Run a program in `directory` and return its standard output. Exits, showing all output, if it fails."""
    command = [*(ISOLATED if is_isolated else ()), python, program, *arguments]
    environment = os.environ | NO_TELEMETRY | {"MEM0_DIR": str(directory)}
    done = subprocess.run(command, cwd=directory, env=environment, text=True, capture_output=True, timeout=RUN_S_MAX)
    if done.returncode:
        raise SystemExit(f"{done.stderr}{done.stdout}{program.name} failed with exit code {done.returncode}")
    return done.stdout.strip()


def lowest(directory: Path) -> None:
    arguments = [requirement.replace(">=", "==", 1) for requirement in feature_requirements()]
    print(run(install(directory, *arguments), ROOT / "tools" / "smoke.py", directory))


def newest(directory: Path) -> None:
    print(run(install(directory, *feature_requirements()), ROOT / "tools" / "smoke.py", directory))


def integrations(directory: Path) -> None:
    """Install what each example's docstring says to, and check its answer."""
    lines = [re.findall(r"pip install (.+)  #", example.read_text())[0] for example in EXAMPLES]
    python = install(directory, *PROJECT["dependencies"], *" ".join(lines).split())
    for example in EXAMPLES:
        output = run(python, example, directory)
        if output != EXAMPLE_OUTPUT:
            raise SystemExit(f"{example.name} printed {output!r} instead of {EXAMPLE_OUTPUT!r}")
        print(f"ok {example.name}")


def pipelines(directory: Path) -> None:
    python = install(directory, *PROJECT["dependencies"], "pymilvus", "ray[data]", "pyspark", "fastembed", "requests")
    program = ROOT / "tools" / "run_pipelines.py"
    run(python, program, directory, "fetch-model")
    print(run(python, program, directory, is_isolated=True))


def main() -> None:
    checks = {check.__name__: check for check in (lowest, newest, integrations, pipelines)}
    if not sys.argv[1:] or not checks.keys() >= set(sys.argv[1:]):
        raise SystemExit(__doc__)
    for name in sys.argv[1:]:
        print(f"== {name}", flush=True)
        with tempfile.TemporaryDirectory() as directory:
            checks[name](Path(directory))


if __name__ == "__main__":
    main()
