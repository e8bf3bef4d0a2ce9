"""The names by which clients ask for the correction of typos, and for its result."""

from __future__ import annotations

from typing import Final

CORRECT_TYPOS: Final = "correct_typos"
"""The search parameter."""
SEARCHED_TEXT: Final = "$query"
"""The output field with the text that BM25 searched for."""
