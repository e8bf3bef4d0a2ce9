"""Milvus's Go, Node.js and Java clients, logged in with an API key.

Integers stay exact, and texts, struct arrays, nulls and dynamic keys round-trip. Each language has a program next to
this file, with pinned packages that its own package manager fetches. A language is skipped, with the reason, if its
tool is missing or its packages cannot be fetched.
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.access.served import call
from tests.support.servers import LocalServer

HERE = Path(__file__).parent
FETCH_S_MAX = 600
BUILD_S_MAX = 800
"""With an empty cache, Go compiles about 700 packages beside the other tests."""
RUN_S_MAX = 120
CLASSPATH = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath"


def needed(*programs: str) -> None:
    """Skip the test if any of the programs is not installed."""
    for program in programs:
        if shutil.which(program) is None:
            pytest.skip(f"needs {program}")


def fetch(directory: Path, *command: str) -> None:
    """Fetch the packages, or skip the test if that fails."""
    try:
        done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=FETCH_S_MAX)
    except subprocess.TimeoutExpired:
        pytest.skip(f"{command[0]} fetched no packages within {FETCH_S_MAX} s")
    if done.returncode:
        pytest.skip(f"{command[0]} cannot fetch the packages: {(done.stderr or done.stdout).strip()[-300:]}")


def go(directory: Path, program: str) -> list[str]:
    needed("go")
    fetch(directory, "go", "mod", "download")
    subprocess.run(
        ["go", "build", "-o", "program", f"./{program.lower()}"], cwd=directory, check=True, timeout=BUILD_S_MAX
    )
    return [str(directory / "program")]


def node(directory: Path, program: str) -> list[str]:
    needed("node", "npm")
    fetch(directory, "npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund")
    return ["node", str(directory / f"{program.lower()}.js")]


def java(directory: Path, program: str) -> list[str]:
    needed("java", "javac", "mvn")
    fetch(directory, "mvn", "-q", "-B", "validate", CLASSPATH, "-Dmdep.outputFile=classpath")
    return ["java", "-cp", (directory / "classpath").read_text(), str(directory / f"{program}.java")]


@pytest.mark.extended
@pytest.mark.long
@pytest.mark.apart
@pytest.mark.parametrize("language", [go, node, java])
def test_a_round_trip(
    language: Callable[[Path, str], list[str]], serve: Callable[..., LocalServer], tmp_path: Path
) -> None:
    directory = tmp_path / language.__name__
    shutil.copytree(HERE / language.__name__, directory)
    program = language(directory, "RoundTrip")
    server = serve("--access", directory=tmp_path / "data")
    token = call(server, "/elanus/keys/create", userName="root")["token"]
    done = subprocess.run([*program, server.address, token], capture_output=True, text=True, timeout=RUN_S_MAX)
    assert done.returncode == 0, done.stderr
