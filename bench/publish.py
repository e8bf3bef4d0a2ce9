"""Measures the figures of the benchmark pages, the charts and the README's table: `make bench-docs` (as root; hours).

A page is both the plan and the progress. A block from `<!-- python -m COMMAND -->` to `<!-- end BUILD -->` holds
`excerpts` of the tables that the command printed on that build. Blocks of the current build are skipped, so an
interrupted run resumes.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

import psutil  # type: ignore[import-untyped]

import elanus
from bench import summary
from bench.excerpts import cut_excerpts
from bench.support.environment import ROOT, compile_kernel
from bench.support.results import GOAL_MISSED, find_tables

DIRECTORY: Final = ROOT / "docs" / "reference" / "benchmarks"
PAGES: Final = sorted(DIRECTORY.glob("*.md"))
BLOCK: Final = re.compile(r"<!-- python -m (?P<command>[^\n]+) -->\n.*?<!-- end ?(?P<build>\w*) -->", re.DOTALL)
CHANGELOG: Final = ROOT / "CHANGELOG.md"
SOURCE: Final = ("src", "pyproject.toml")
IDLE_PERCENT_MAX: Final = 10.0
IDLE_WAIT_S_MAX: Final = 300.0


def find_build() -> str:
    """Return the last commit that changed the package. Exits if it has uncommitted changes."""

    def run_git(*words: str) -> str:
        return subprocess.check_output(["git", *words, "--", *SOURCE], cwd=ROOT, text=True)

    if run_git("status", "--porcelain"):
        raise SystemExit("bench: commit your changes to the package first, so that the figures can name their build")
    return run_git("log", "-1", "--format=%H")[:8]


def wait_idle() -> None:
    """Wait until the machine is idle. Exits if it stays busy."""
    end_s = time.monotonic() + IDLE_WAIT_S_MAX
    while (percent := psutil.cpu_percent(2.0)) > IDLE_PERCENT_MAX:
        if time.monotonic() > end_s:
            raise SystemExit(f"bench: other work uses {percent:.0f} % of the CPU: stop it, and run this again")


def measure(command: str) -> list[str]:
    """Run a benchmark, and return the excerpts of its tables, or none if it failed."""
    print(f"\nbench: python -m {command}", flush=True)
    lines = []
    with subprocess.Popen([sys.executable, "-m", *command.split()], cwd=ROOT, stdout=subprocess.PIPE, text=True) as run:
        for line in run.stdout or ():
            print(line, end="", flush=True)
            lines.append(line)
    if run.returncode not in (0, GOAL_MISSED):
        return []
    return cut_excerpts(command, find_tables("".join(lines)))


def remove_progress(command: str) -> None:
    """Delete the directory from which a command resumes, so that the next build is measured again."""
    if directory := re.search(r"--directory (bench/\.cache/\w+)", command):
        shutil.rmtree(ROOT / directory[1])


def write_block(page: Path, name: str, text: str, build: str = "") -> None:
    """Replace the text of the page's block of this name."""
    begin, end = f"<!-- {name} -->", f"<!-- end {build} -->" if build else "<!-- end -->"
    pattern = re.compile(rf"{re.escape(begin)}\n.*?<!-- end ?\w* -->", re.DOTALL)
    after, count = pattern.subn(lambda _: f"{begin}\n{text}\n{end}", page.read_text(encoding="utf-8"))
    if count != 1:
        raise ValueError(f"{page} has {count} blocks that begin with {begin}, not one")
    page.write_text(after, encoding="utf-8")


def update_blocks(page: Path, build: str, selection: str = "") -> list[str]:
    """Measure the blocks of other builds whose commands match the selection, and return the commands that failed."""
    failed = []
    for command, measured in BLOCK.findall(page.read_text(encoding="utf-8")):
        if measured != build and re.search(selection, command):
            wait_idle()
            if tables := measure(command):
                caption = f"`python -m {command}`, on Elanus {describe_version()} with {describe_processor()}:"
                write_block(page, f"python -m {command}", "\n\n".join((caption, *tables)), build)
                remove_progress(command)
            else:
                failed.append(command)
    return failed


def read_sections(*pages: Path) -> dict[str, str]:
    """Return the pages' sections by their titles."""
    sections = [section for page in pages for section in page.read_text(encoding="utf-8").split("\n## ")[1:]]
    return dict(section.split("\n", 1) for section in sections)


def describe_version() -> str:
    is_unreleased = "\n## Unreleased" in CHANGELOG.read_text(encoding="utf-8")
    return f"after {elanus.__version__}" if is_unreleased else elanus.__version__


def describe_processor() -> str:
    """Return the number of cores and the processor's model, as in "2 cores of an AMD EPYC"."""
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(encoding="utf-8"), re.MULTILINE)
    name = platform.machine() if model is None else re.sub(r"\((R|TM)\)| Processor| CPU", "", model[1])
    return f"{os.cpu_count()} cores of an {name}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("selection", nargs="?", default="", help="a regular expression that the commands must match")
    options = parser.parse_args()
    compile_kernel()
    build = find_build()
    if failed := [command for page in PAGES for command in update_blocks(page, build, options.selection)]:
        raise SystemExit(f"bench: these failed, and keep their earlier figures: {'; '.join(failed)}")
    sections = read_sections(*PAGES)
    write_block(ROOT / "README.md", "make bench-docs", summary.format_readme_table(sections))
    summary.draw_charts(sections, DIRECTORY)


if __name__ == "__main__":
    main()
