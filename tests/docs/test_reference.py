"""The generated reference pages match the code."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from pymilvus.grpc_gen import milvus_pb2

from elanus.app.config import settings

ROOT = Path(__file__).resolve().parents[2]


def anchors_of(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.*)", page.read_text("utf-8"), re.M)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.slow
def test_generated_pages_are_current() -> None:
    done = subprocess.run([sys.executable, ROOT / "tools/docs_reference.py", "--check"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_compatibility_page_names_every_call_of_the_installed_client() -> None:
    page = (ROOT / "docs/reference/compatibility.md").read_text(encoding="utf-8")
    calls = milvus_pb2.DESCRIPTOR.services_by_name["MilvusService"].methods
    assert [call.name for call in calls if f"`{call.name}`" not in page] == []


def test_prose_names_only_settings_that_exist() -> None:
    known = {setting.name for setting in settings.describe()} | {one for one in settings.SYNONYMS if one[-1] != "."}
    sections = "|".join({name.partition(".")[0] for name in known})
    pages = (ROOT / "README.md", ROOT / "CHANGELOG.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("internals/*.md"))
    prose = re.sub(r"<!-- generated.*?<!-- end -->", "", "".join(page.read_text("utf-8") for page in pages), flags=re.S)
    named = set(re.findall(rf"`((?:{sections})\.\w+)[`= ]", prose))
    assert {name for name in named - known if not name.endswith(".py")} == set()


def test_links_outside_the_manual_lead_to_a_heading() -> None:
    """`make docs` checks those of the manual itself."""
    broken = []
    for page in (*ROOT.glob("*.md"), *ROOT.glob("internals/*.md")):
        for path, anchor in re.findall(r"\]\(([\w./-]*)#?([\w-]*)\)", page.read_text("utf-8")):
            target = page.parent / (path or page.name)
            if not target.exists() or (anchor and anchor not in anchors_of(target)):
                broken.append(f"{page.name}: {path}#{anchor}")
    assert broken == []
