"""Multi-language fields, where another field of each row selects the analyzer."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.text.analyzer import Analyzer, as_texts, make_analyzer
from elanus.text.errors import AnalyzerError
from elanus.text.languages import DEFAULT, select_per_text
from elanus.text.parameters import Parameters, decode_parameters
from elanus.text.tokens import Tokens, dictionary_encode_terms


class MultiAnalyzer:
    """A set of analyzers; the field `by_field` names each row's. Immutable and thread-safe."""

    def __init__(self, by_field: str, analyzers: Mapping[str, Analyzer], aliases: Mapping[str, str]) -> None:
        self.by_field = by_field
        self._analyzers = analyzers
        self._aliases = aliases
        self.waits = any(analyzer.waits for analyzer in analyzers.values())
        self.is_remote = any(analyzer.is_remote for analyzer in analyzers.values())

    @property
    def version(self) -> str:
        """A hash that changes whenever a text could produce different terms."""
        parts = [f"{name}={analyzer.version}" for name, analyzer in sorted(self._analyzers.items())]
        parts += [f"{alias}->{name}" for alias, name in sorted(self._aliases.items())]
        return hashlib.blake2b("\0".join([self.by_field, *parts]).encode(), digest_size=16).hexdigest()

    def analyzer(self, name: str | None) -> Analyzer:
        """Return the analyzer with this name or alias, or the default one for None and unknown names."""
        provided = name or DEFAULT
        return self._analyzers.get(self._aliases.get(provided, provided), self._analyzers[DEFAULT])

    def tokens(self, texts: Sequence[str] | pa.Array, names: Sequence[str | None] | pa.Array) -> Tokens:
        """Tokenize each text with the analyzer named at the same index."""
        provided = names if isinstance(names, pa.Array) else pa.array(names, pa.large_string())
        numbers, distinct = dictionary_encode_terms(pc.fill_null(provided, DEFAULT))
        analyzers = [self.analyzer(name) for name in distinct.to_pylist()]
        return select_per_text(as_texts(texts), numbers.astype(np.int64), analyzers or [self.analyzer(None)])


def make_multi_analyzer(parameters: Parameters | str) -> MultiAnalyzer:
    """Build from `multi_analyzer_params`, given as a mapping or JSON. Raises AnalyzerError if they are invalid."""
    described = decode_parameters(parameters)
    if "by_field" not in described:
        raise AnalyzerError("multi analyzer params now must set by_field to specify with field decide analyzer")
    by_field = described["by_field"]
    if not isinstance(by_field, str):
        raise AnalyzerError(f"multi analyzer params by_field must be string but now: {by_field}")
    aliases = described.get("alias", {})
    if not isinstance(aliases, dict) or not all(isinstance(name, str) for name in aliases.values()):
        raise AnalyzerError(f"multi analyzer alias must be string map but now: {aliases}")
    analyzers = described.get("analyzers")
    if not isinstance(analyzers, dict):
        raise AnalyzerError("multi analyzer params must set analyzers ")
    if DEFAULT not in analyzers:
        raise AnalyzerError("multi analyzer must set default analyzer for all unknown value")
    return MultiAnalyzer(by_field, {name: make_analyzer(one) for name, one in analyzers.items()}, aliases)
