"""The example application answers questions from its documents and persists them."""

from __future__ import annotations

import runpy
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

import elanus

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "answers" / "answers.py"
MANUAL = """To reset the clock, hold both buttons for three seconds.

The battery lasts for about two years. Use type CR2032.

Never put the device into water."""


def embedded(texts: Sequence[str]) -> np.ndarray:
    """Embed texts by their letters, so that similarly spelled words are near."""
    return np.array(
        [[1 + text.lower().count(letter) for letter in "abcdefghijklmnopqrstuvwxyz"] for text in texts], "f"
    )


@pytest.mark.slow
def test_example_answers_from_its_documents(tmp_path: Path) -> None:
    assert len(EXAMPLE.read_text().splitlines()) < 60
    responses = runpy.run_path(str(EXAMPLE))["Answers"]
    for _ in range(2):
        client = elanus.connect(tmp_path / "answers.db")
        library = responses(client, embedded)
        if not client.query("passages", "id > 0", limit=1):
            library.add([MANUAL, "Warranty ends when the case was opened."])
        assert library.ask("which battery does it need", limit=1) == [MANUAL.split("\n\n")[1]]
        assert library.ask("CR2032", limit=1) == [MANUAL.split("\n\n")[1]]
        assert len(library.ask("reset the clock", limit=9)) == 4
        client.close()
