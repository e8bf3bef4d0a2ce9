"""The conventions of the pages that a program can check."""

from __future__ import annotations

import re
from pathlib import Path

from tests.docs.examples import BLOCK

ROOT = Path(__file__).resolve().parents[2]
PAGES = (ROOT / "README.md", *ROOT.glob("docs/**/*.md"))
CODE_COLUMNS_MAX = 100
INTRODUCTION_WORDS_MAX = 120


def test_guides_begin_with_an_example() -> None:
    introductions = {page.name: page.read_text("utf-8").partition("```")[0] for page in ROOT.glob("docs/guides/*.md")}
    assert [name for name, text in introductions.items() if len(text.split()) > INTRODUCTION_WORDS_MAX] == []


def test_code_fits_the_column() -> None:
    """Blocks of the language `py` are generated signatures, which the site wraps."""
    blocks = (block for page in PAGES for block in BLOCK.finditer(page.read_text("utf-8")) if block["language"] != "py")
    code = "".join(block["text"] + (block["output"] or "") for block in blocks)
    assert [line for line in code.expandtabs().splitlines() if len(line) > CODE_COLUMNS_MAX] == []


def test_nothing_installs_elanus_by_its_bare_name() -> None:
    """It is not on PyPI, so that would install nothing, or a stranger's package."""
    files = (*PAGES, *ROOT.glob("examples/*/*.py"), *ROOT.glob("examples/*/*.md"))
    bare_install = re.compile(r"""pip install ([\w-]+ )*["']?elanus\b""")
    assert [file.name for file in files if bare_install.search(file.read_text("utf-8"))] == []


def test_contributors_pages_name_files_that_exist() -> None:
    """A path may be relative to the package that its section describes."""
    sources = [file.as_posix() for top in ("src", "tests", "specs") for file in (ROOT / top).rglob("*.py")]
    prose = "".join(page.read_text("utf-8") for page in (ROOT / "ARCHITECTURE.md", *ROOT.glob("internals/*.md")))
    paths = set(re.findall(r"`([\w/]+\.py)`", prose))
    assert [path for path in paths if not any(source.endswith(f"/{path}") for source in sources)] == []
