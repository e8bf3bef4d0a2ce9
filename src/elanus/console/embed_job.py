"""The job that embeds a query for the demo data, whose collection has no embedding function."""

from __future__ import annotations

from pathlib import Path

from elanus.console import worker
from elanus.functions.providers.minilm import EMBEDDING_REPOSITORY, MiniLM, cached_model


class EmbedJob:
    """Uses the model only if it is in the Hugging Face cache: a search must not start a download."""

    def __init__(self, scratch: Path) -> None:
        self._directory = cached_model(EMBEDDING_REPOSITORY)

    def embed(self, text: str) -> list[float]:
        """Return the text's vector, or an empty list without the model."""
        if self._directory is None:
            return []
        return [round(number, 5) for number in MiniLM.load(self._directory).embed(text).tolist()]


def main() -> None:
    """Run the job in this process."""
    worker.serve(EmbedJob)
