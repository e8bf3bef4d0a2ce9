"""The job that embeds a query for the demo data, whose collection has no embedding function."""

from __future__ import annotations

from pathlib import Path

from elanus.console import worker
from elanus.functions.encoders.encoder import load_encoder
from elanus.functions.encoders.model_files import find_cached_builtin
from elanus.functions.encoders.names import DEFAULT_EMBEDDING


class EmbedJob:
    """Uses the model only if it is in the Hugging Face cache: a search must not start a download."""

    def __init__(self, scratch: Path) -> None:
        self._files = find_cached_builtin(DEFAULT_EMBEDDING)

    def embed(self, text: str) -> list[float]:
        """Return the text's vector, or an empty list without the model."""
        if self._files is None:
            return []
        return [round(number, 5) for number in load_encoder(self._files).embed([text])[0].tolist()]


def main() -> None:
    """Run the job in this process."""
    worker.serve(EmbedJob)
