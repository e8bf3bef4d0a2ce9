"""A MkDocs hook that adds the changelog, which lies outside `docs/`, to the site."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files

CHANGELOG = Path(__file__).resolve().parents[1] / "CHANGELOG.md"


def on_files(files: Files, config: Any) -> Files:
    """Add the page. Its links to files that the site lacks become plain text."""
    text = re.sub(r"\[([^]]+)\]\((?!docs/|#|https?:)[^)]+\)", r"\1", CHANGELOG.read_text(encoding="utf-8"))
    files.append(File.generated(config, "changelog.md", content=text.replace("](docs/", "](")))
    return files
