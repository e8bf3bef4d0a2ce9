"""An analyzer from another package, found by its entry point."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from elanus.text import extensions
from elanus.text.analyzer import make_analyzer
from elanus.text.errors import AnalyzerError
from tests.support.packages import example, install, on_path

BROKEN = """
class Broken:
    name = "BROKEN"
    version = "1"

    def tokenize(self, texts, parameters):
        answers = {"none": [(None, 0, 1)], "outside": [("a", 0, 2)]}
        return [answers[parameters["mode"]] for text in texts] if "mode" in parameters else []
"""


@pytest.fixture(scope="module", autouse=True)
def installed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    directory = tmp_path_factory.mktemp("analyzers")
    names = {"hashtags": "elanus_hashtags:Hashtags", "broken": "broken_analyzer:Broken", "missing": "nowhere:Nothing"}
    install(directory, {"elanus_hashtags": example("hashtags"), "broken_analyzer": BROKEN}, {extensions.GROUP: names})
    extensions.find_analyzer.cache_clear()
    with on_path(directory):
        yield directory
    extensions.find_analyzer.cache_clear()


def test_plugin_works_as_analyzer_or_as_tokenizer_with_filters() -> None:
    tokens = make_analyzer({"type": "hashtags"}).tokens(["Great #Data and #KI!", "", "é #é"])
    assert [tokens.terms.to_pylist()[number] for number in tokens.term_numbers] == ["#Data", "#KI", "#é"]
    assert tokens.offsets.tolist() == [0, 2, 2, 3]
    assert list(zip(tokens.starts.tolist(), tokens.ends.tolist(), strict=True)) == [(6, 11), (16, 19), (3, 6)]
    lowered = make_analyzer({"tokenizer": {"type": "hashtags"}, "filter": ["lowercase"]}).tokens(["#KI"])
    assert lowered.terms.to_pylist() == ["#ki"]


@pytest.mark.parametrize(
    ("parameters", "message"),
    [
        ({"type": "broken"}, "analyzer broken: 0 results for 1 texts"),
        ({"type": "broken", "mode": "none"}, "analyzer broken: the text of a term is missing"),
        ({"type": "broken", "mode": "outside"}, "analyzer broken: a term's offsets lie outside its text"),
        ({"type": "missing"}, "analyzer missing: nowhere:Nothing cannot be loaded"),
    ],
)
def test_plugin_errors_are_reported(parameters: dict[str, str], message: str) -> None:
    with pytest.raises(AnalyzerError) as caught:
        make_analyzer(parameters).tokens(["a"])
    assert message in caught.value.message
