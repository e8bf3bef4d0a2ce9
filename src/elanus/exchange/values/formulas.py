"""Masks the cells of a CSV file that a spreadsheet would run as formulas, with one more apostrophe."""

from __future__ import annotations

from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

_FORMULA_START: Final = r"'*[=+\-@\t\r]"
"""Also the start of a string that looks like a masked one, so that unmasking is exact."""
MASKED: Final = f"^'({_FORMULA_START})"
_PLAIN_NUMBER: Final = r"^[-+][\d.,]*\d(?:[eE][-+]?\d+)?$"


def mask_formulas(texts: pa.Array) -> pa.Array:
    """Mask strings, also those that look like numbers."""
    return pc.replace_substring_regex(texts, f"^({_FORMULA_START})", r"'\1")


def mask_cells(cells: pa.Array) -> pa.Array:
    """Mask cells that have no types, except for plain numbers."""
    return pc.if_else(pc.match_substring_regex(cells, _PLAIN_NUMBER), cells, mask_formulas(cells))


def unmask_formulas(texts: pa.Array) -> pa.Array:
    """Undo `mask_formulas`."""
    return pc.replace_substring_regex(texts, MASKED, r"\1")
