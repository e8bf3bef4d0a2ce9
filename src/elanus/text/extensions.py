"""Plug-in analyzers, registered under the entry point group `elanus.analyzers`.

The entry point's name is used in `analyzer_params`, either as the `type` of a whole analyzer or as a `tokenizer`
followed by filters. Its value is a class that takes no constructor arguments and implements `AnalyzerExtension`. A
plug-in is imported only when it is named. Built-in names cannot be overridden.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from typing import Any, Final, Protocol, cast

import numpy as np
import pyarrow as pa

from elanus.base.entry_points import ExtensionError, load_extension
from elanus.model.columns import Rows
from elanus.text.errors import AnalyzerError
from elanus.text.parameters import Parameters
from elanus.text.splitting import byte_spans
from elanus.text.tokenizers import Tokenizer
from elanus.text.tokens import Tokens, dictionary_encode_terms

GROUP: Final = "elanus.analyzers"


class AnalyzerExtension(Protocol):
    """The interface of an analyzer plug-in."""

    name: str
    version: str
    """Must change whenever a text could produce different terms; data built with the old version is then rebuilt."""

    def tokenize(self, texts: Sequence[str], parameters: Mapping[str, Any]) -> Iterable[Sequence[tuple[str, int, int]]]:
        """Return each text's terms in order, as (term, start, end) with character offsets.

        `parameters` is the JSON object that named this analyzer. May be called on any thread.
        """
        ...


@cache
def find_analyzer(upper_name: str) -> AnalyzerExtension | None:
    """Return the plug-in with this name, or None. Raises AnalyzerError if it cannot be loaded."""
    try:
        return cast("AnalyzerExtension | None", load_extension(GROUP, upper_name))
    except ExtensionError as error:
        raise AnalyzerError(f"analyzer {error.message}") from error


def find_tokenizer(name: str, parameters: Parameters) -> Tokenizer | None:
    """Return the plug-in with this name as a tokenizer, or None."""
    extension = find_analyzer(name.upper())
    if extension is None:
        return None

    def tokenize(texts: pa.Array) -> Tokens:
        inputs = texts.to_pylist()
        try:
            found = [list(of_text) for of_text in extension.tokenize(inputs, parameters)]
            terms = pa.array([term for of_text in found for term, _, _ in of_text], pa.large_string())
            spans = np.array([(start, end) for of_text in found for _, start, end in of_text], np.int64).reshape(-1, 2)
        except Exception as error:
            raise AnalyzerError(f"analyzer {name}: {type(error).__name__}: {error}") from error
        counts = np.array([len(of_text) for of_text in found], np.int64)
        _check(name, inputs, counts, terms, spans)
        offsets = np.cumsum([0, *counts.tolist()])
        numbers, distinct = dictionary_encode_terms(terms)
        starts, ends = byte_spans(texts, counts, spans).astype(np.int32).T
        positions = (np.arange(len(numbers)) - np.repeat(offsets[:-1], counts)).astype(np.int32)
        return Tokens(distinct, numbers, positions, np.ones(len(numbers), np.int32), starts, ends, offsets)

    return Tokenizer(tokenize, (f"{extension.name}=={extension.version}",), is_plugin=True)


def _check(name: str, texts: Sequence[str], counts: Rows, terms: pa.Array, spans: Rows) -> None:
    """Raise AnalyzerError unless every text has a result and every term's offsets lie within its text."""
    if len(counts) != len(texts):
        raise AnalyzerError(f"analyzer {name}: {len(counts)} results for {len(texts)} texts")
    if terms.null_count:
        raise AnalyzerError(f"analyzer {name}: the text of a term is missing")
    lengths = np.repeat(np.array([len(text) for text in texts], np.int64), counts)
    if ((spans[:, 0] < 0) | (spans[:, 0] > spans[:, 1]) | (spans[:, 1] > lengths)).any():
        raise AnalyzerError(f"analyzer {name}: a term's offsets lie outside its text")
