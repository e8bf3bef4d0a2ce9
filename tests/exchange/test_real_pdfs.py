"""The PDFs of the installed Debian packages keep the words that poppler's `pdftotext` finds.

apt-get install poppler-utils debian-reference-en debian-reference-de developers-reference debmake-doc r-doc-pdf
"""

from __future__ import annotations

import gzip
import re
import shutil
import subprocess
import unicodedata
from collections import Counter
from pathlib import Path

import pytest

from elanus.exchange.documents.extraction import read_document
from elanus.exchange.errors import UnreadableError

pytestmark = [pytest.mark.extended, pytest.mark.soak]

LOST_SHARE_MAX = 0.02
FILES_MIN = 5
# Chinese and Japanese characters count singly.
WORD = re.compile(r"[\u3040-\u30ff\u3400-\u9fff]|[^\W\d_\u3040-\u9fff]{3,}")


def count_words(text: str) -> Counter[str]:
    return Counter(WORD.findall(unicodedata.normalize("NFKC", text).lower()))


def test_no_pdf_loses_words_without_a_note(tmp_path: Path) -> None:
    paths = sorted(
        {path.resolve() for path in Path("/usr/share").rglob("*.pdf*") if path.name.endswith((".pdf", ".pdf.gz"))}
    )
    if not shutil.which("pdftotext") or len(paths) < FILES_MIN:
        pytest.skip("needs the packages that this module's docstring names")
    lost_shares = {}
    for path in filter(Path.is_file, paths):
        copy = tmp_path / "copy.pdf"
        copy.write_bytes(gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes())
        pages = subprocess.run(["pdftotext", "-q", copy, "-"], capture_output=True, encoding="utf-8").stdout.split("\f")
        try:
            document = read_document(copy)
        except UnreadableError:
            continue  # The import names it.
        expected = count_words(
            " ".join(page for number, page in enumerate(pages, 1) if number not in document.unread_pages)
        )
        headings = {section.headings for section in document.sections}
        lines = [line.text for section in document.sections for line in section.lines]
        extracted = count_words("\n".join([*(titles[-1] for titles in headings), *lines]))
        if expected.total() >= 100:
            lost_shares[str(path)] = (expected - extracted).total() / expected.total()
    assert len(lost_shares) >= FILES_MIN
    assert {path: share for path, share in lost_shares.items() if share > LOST_SHARE_MAX} == {}
