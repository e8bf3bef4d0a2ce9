"""Writes small PDF files for tests."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from pypdf import PdfWriter
from pypdf.generic import DecodedStreamObject, DictionaryObject, NameObject


def write_pdf(
    path: Path, pages: Sequence[Sequence[str]], bookmarks: Mapping[str, int] | None = None, password: str = ""
) -> None:
    """Write pages with these lines of plain ASCII. `bookmarks` has the page index of each title."""
    writer = PdfWriter()
    entries = {"/Type": "/Font", "/Subtype": "/Type1", "/BaseFont": "/Helvetica"}
    font = DictionaryObject({NameObject(name): NameObject(value) for name, value in entries.items()})
    for lines in pages:
        page = writer.add_blank_page(595, 842)
        fonts = DictionaryObject({NameObject("/F"): font})
        page[NameObject("/Resources")] = DictionaryObject({NameObject("/Font"): fonts})
        content = DecodedStreamObject()
        content.set_data(f"BT /F 12 Tf 14 TL 50 800 Td {' '.join(f'({line}) Tj T*' for line in lines)} ET".encode())
        page.replace_contents(content)
    for title, index in (bookmarks or {}).items():
        writer.add_outline_item(title=title, page_number=index)
    if password:
        writer.encrypt(password, algorithm="RC4-128")
    writer.write(path)
