"""A directory's documents are those that git does not ignore."""

from __future__ import annotations

import itertools
import random
import subprocess
from pathlib import Path

import pytest

from elanus.exchange.documents.gitignore import Gitignore
from elanus.exchange.documents.listing import scan_documents

DIRECTORIES = ["", "a/", "b/", "a/a/", "a/b/", "a/b/a/", "b/a.md/b/", "c /"]
FILES = ["ab.md", "b.txt", "1.md", "é.md", "#.md", "!.md", "].md", "-.md", " B.md"]
COMMON_NAMES = ["a", "b", "*", "**", "*.md", "*.txt"]
WILDCARDS = r"*** a* *b* *a*.*d **.md ? ?.md ??.md #.md \#.md \!.md \a a\ . A"
SETS = r"[ab] [!a] [^a]* [b-a] []].md [!]].md [a-].md [\]1].md [a [] a[/]b [é]*"
CLASSES = "[[:digit:]].md *[[:upper:][:punct:]].md [[:odd:]a]"
RARE_NAMES = [*f"{WILDCARDS} {SETS} {CLASSES}".split(), "c\\ ", "c ", " B.md", "a\t", ""]


def draw_pattern(rng: random.Random) -> str:
    names = [rng.choice(rng.choice([COMMON_NAMES, RARE_NAMES])) for _ in range(rng.choice([1, 1, 1, 2, 2, 3, 4]))]
    return rng.choice(["", "", "!", "!", "/", "!/"]) + "/".join(names) + rng.choice(["", "", "", "/", "/ ", " ", "\r"])


@pytest.mark.slow
@pytest.mark.parametrize("count", [80, pytest.param(3000, marks=[pytest.mark.extended, pytest.mark.soak])])
def test_listing_equals_that_of_git(tmp_path: Path, count: int) -> None:
    rng = random.Random(count)
    paths = {directory + name for directory, name in itertools.product(DIRECTORIES, FILES)}
    for path in paths:
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).touch()
    git = ["git", "--git-dir=.git", "--work-tree=.", "-c", "core.ignoreCase=false"]
    subprocess.run([*git, "init", "-q"], cwd=tmp_path, check=True)
    for _ in range(count):
        patterns = {directory: [draw_pattern(rng) for _ in range(rng.randrange(7))] for directory in ("", "a")}
        for directory, lines in patterns.items():
            (tmp_path / directory / ".gitignore").write_bytes("\n".join(lines).encode())
        listed = subprocess.check_output([*git, "ls-files", "-oz", "--exclude-per-directory=.gitignore"], cwd=tmp_path)
        assert set(scan_documents(str(tmp_path), None).paths) == paths & set(listed.decode().split("\0")), patterns


def test_many_wildcards_do_not_backtrack() -> None:
    patterns = Gitignore(b"*a" * 50 + b"b\n" + b"**/a/" * 50 + b"b")
    assert patterns.ignores("a/" * 200 + "a" * 200) is None
