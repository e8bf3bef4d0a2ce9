"""The conformance suite for plug-in analyzers.

Install the plug-in's package, then call `check_analyzer` with its name and some texts in which it finds terms.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import pyarrow as pa

from elanus.text.errors import AnalyzerError
from elanus.text.extensions import GROUP, find_analyzer, find_tokenizer

TEXTS: Final = (
    "",
    " ",
    "\0",
    "The kite's two\twings.\r\n",
    "今天天气很好 — a\u0301 İß שלום 👩\u200d🚀",
    "word " * 2000,
)
_THREADS: Final = 4
_MULTIBYTE_PREFIX: Final = "今天é "
"""Makes offsets that count bytes run past the end of a text."""


def check_analyzer(name: str, texts: Sequence[str] = (), parameters: Mapping[str, Any] | None = None) -> None:
    """Raise a descriptive AssertionError if the installed analyzer `name` cannot index these and some unusual texts."""
    options = {"type": name, **(parameters or {})}
    plugin = find_analyzer(name.upper())
    assert plugin is not None, f"no installed package has the entry point {name} in the group {GROUP}"
    assert hasattr(plugin, "version"), "the analyzer has no attribute `version`"
    samples = [*texts, *(_MULTIBYTE_PREFIX + text for text in texts), *TEXTS]
    tokenizer = find_tokenizer(name, options)
    assert tokenizer is not None
    try:
        for batch in (samples, []):
            tokenizer.tokenize(pa.array(batch, pa.large_string()))
    except AnalyzerError as error:
        raise AssertionError(error.message) from error

    def tokenize(batch: Sequence[str]) -> list[list[tuple[str, int, int]]]:
        return [list(terms) for terms in plugin.tokenize(batch, options)]

    batched = tokenize(samples)
    assert any(batched), "no text has a term; pass `texts` that have some"
    for text, terms in zip(samples, batched, strict=True):
        starts = [start for _, start, _ in terms]
        assert starts == sorted(starts), f"the terms of {text[:40]!r} are not in the order of the text"
        assert tokenize([text]) == [terms], f"the terms of {text[:40]!r} depend on other texts or on earlier calls"
    with ThreadPoolExecutor(_THREADS) as pool:
        for result in pool.map(tokenize, [samples] * _THREADS):
            assert result == batched, "concurrent calls give other terms"
