"""Runs the language detector `lingua` in a subprocess, because it holds the GIL while it loads its models."""

from __future__ import annotations

from typing import Any, Final

from elanus.base.process.blocking_rpc import BlockingRpcSubprocess
from elanus.base.process.subprocess_rpc import serve_requests
from elanus.text.optional_imports import import_optional

PACKAGE: Final = "lingua-language-detector"
_NAME: Final = "the language identifier lingua"
_PROCESS: Final = BlockingRpcSubprocess(_NAME, "from elanus.text.lingua_process import main; main()")


def import_library() -> Any:
    """Import lingua without its models. Raises AnalyzerError if it is not installed."""
    return import_optional("lingua", PACKAGE, _NAME)


def detect_language(text: str) -> str:
    """Return a name such as `English`, or an empty string. Raises like `BlockingRpcSubprocess.call`."""
    if not text:  # Creating a collection tries its analyzer on this, and should not wait for the models.
        _PROCESS.start()
        return ""
    return _PROCESS.call(text.encode()).decode()


def main() -> None:
    """Run the subprocess. All models are loaded first, so that no later call is slow."""
    detector = import_library().LanguageDetectorBuilder.from_all_languages().with_preloaded_language_models().build()

    def detect(text: bytes) -> bytes:
        language = detector.detect_language_of(text.decode())
        return b"" if language is None else str(language.name).title().encode()

    serve_requests(detect)
