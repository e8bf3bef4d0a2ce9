"""Checks the options of a new analyzer at every depth: each is used, rejected by name, or reported as ignored.

`analyzer.make_analyzer` is more lenient, because it must also build the analyzers that earlier releases accepted.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from elanus.text.dictionaries import EXTENDED_DICTIONARY, LINDERA_MODES
from elanus.text.errors import AnalyzerError
from elanus.text.optional_imports import import_optional

_KNOWN: Final = {
    "multi_analyzer": "by_field alias analyzers",
    **dict.fromkeys(
        ("analyzer standard", "analyzer english", "analyzer chinese", "analyzer arabic", "analyzer thai"), "stop_words"
    ),
    "analyzer unicode": "stop_words",
    **dict.fromkeys(("tokenizer standard", "tokenizer whitespace", "tokenizer icu", "tokenizer thai"), ""),
    "tokenizer char_group": "delimiters",
    "tokenizer jieba": "dict mode hmm extra_dict_file",
    "tokenizer lindera": "dict_kind mode filter",
    "tokenizer language_identifier": "identifier analyzers mapping",
    "tokenizer grpc": "endpoint parameters tls",
    "identifier whatlang": "confidence",
    "identifier lingua": "",
    "filter stop": "stop_words stop_words_file",
    "filter length": "max",
    "filter decompounder": "word_list word_list_file",
    "filter stemmer": "language",
    "filter regex": "expr",
    "filter synonym": "expand synonyms synonyms_file",
    "filter pinyin": "keep_original keep_full_pinyin keep_joined_full_pinyin keep_separate_first_letter",
    "filter removepunct": "",
}
"""The options of each built-in component, besides `type`. Components of other packages check their own."""
_LINDERA_DOWNLOADS: Final = ("download_urls", "dict_build_dir")


class Component(NamedTuple):
    """One JSON object of an analyzer description. `kind` is its role and type, such as `filter stop`."""

    kind: str
    options: dict[str, Any]


def components(described: object, *, is_multi: bool = False) -> Iterator[Component]:
    """Yield every component of decoded `analyzer_params` or `multi_analyzer_params`. Malformed parts are skipped."""
    if not isinstance(described, dict):
        return
    if is_multi:
        yield Component("multi_analyzer", described)
        yield from _sub_analyzers(described)
    elif "type" in described:
        yield from _component("analyzer", described)
    else:
        tokenizer, filters = described.get("tokenizer"), described.get("filter")
        yield from _component("tokenizer", tokenizer)
        if isinstance(tokenizer, dict) and tokenizer.get("type") == "language_identifier":
            yield from _component("identifier", tokenizer.get("identifier"))
            yield from _sub_analyzers(tokenizer)
        for one in filters if isinstance(filters, list) else ():
            yield from _component("filter", one)


def _component(role: str, options: object) -> Iterator[Component]:
    if isinstance(options, dict):
        yield Component(f"{role} {options.get('type')}", options)


def _sub_analyzers(options: dict[str, Any]) -> Iterator[Component]:
    analyzers = options.get("analyzers")
    for one in analyzers.values() if isinstance(analyzers, dict) else ():
        yield from components(one)


def ignored_options(component: Component) -> list[str]:
    """Return the component's options that Milvus ignores too.

    Raises AnalyzerError for an option that Milvus acts on and this server cannot.
    """
    kind, options = component
    if kind == "tokenizer lindera":
        if options.get("mode", "normal") not in LINDERA_MODES:
            raise AnalyzerError('lindera tokenizer mode must be "normal" or "decompose"')
        for name in _LINDERA_DOWNLOADS:
            if name in options:
                raise AnalyzerError(
                    f"lindera tokenizer {name} is not supported: the dictionary comes from an installed package"
                )
    if kind == "tokenizer jieba" and isinstance(options.get("dict"), list) and EXTENDED_DICTIONARY in options["dict"]:
        import_optional("opencc", "opencc", f"the jieba dictionary {EXTENDED_DICTIONARY}")
    return sorted(options.keys() - {"type", *_KNOWN[kind].split()}) if kind in _KNOWN else []
