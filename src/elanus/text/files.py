"""Dictionary, stop word and synonym files of analyzers (Milvus's file resources).

A file is copied into the schema when its field is created, compressed, as the type parameter `ANALYZER_FILES`. So the
tokens of a field never change under its indexes, and replicas, backups and restores need nothing but the schema.
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import msgspec

from elanus.base.limits import KIB, MIB
from elanus.text.dictionaries import DICTIONARY_LINES
from elanus.text.errors import AnalyzerError
from elanus.text.options import Component, components
from elanus.text.parameters import decode_parameters

FILE_BYTES_MAX: Final = 4 * MIB
"""Limit on the total size of one analyzer's files."""
PACKED_BYTES_MAX: Final = 448 * KIB
"""Limit on their size in the schema, which must fit into one metadata record."""
_FILE_OPTIONS: Final = {
    "tokenizer jieba": ("extra_dict_file", DICTIONARY_LINES),
    "filter stop": ("stop_words_file", "stop_words"),
    "filter decompounder": ("word_list_file", "word_list"),
    "filter synonym": ("synonyms_file", "synonyms"),
}
"""By component: the option that names a file, and the list option that the file's lines are appended to."""


class FileReference(NamedTuple):
    """A file resource as an analyzer names it."""

    resource_name: str
    file_name: str


def file_references(found: Iterable[Component]) -> list[FileReference]:
    """Return the distinct files that the components name. Raises AnalyzerError unless each is a remote resource."""
    references: dict[FileReference, None] = {}
    for kind, options in found:
        name = _FILE_OPTIONS[kind][0] if kind in _FILE_OPTIONS else None
        if name not in options:
            continue
        match options[name]:
            case {"type": "remote", "resource_name": str() as resource, "file_name": str() as file_name}:
                references[FileReference(resource, file_name)] = None
            case {"type": "local"}:
                raise AnalyzerError(
                    f"{name} of type local is not supported: put the file into the server's object store, "
                    "register it with add_file_resource, and use the type remote"
                )
            case _:
                raise AnalyzerError(f'{name} must be {{"type": "remote", "resource_name": ..., "file_name": ...}}')
    return list(references)


def compress_files(files: Mapping[str, bytes]) -> str:
    """Compress files, by resource name, for the schema. Raises AnalyzerError if they are too large or not UTF-8."""
    texts = {}
    for name, content in sorted(files.items()):
        try:
            texts[name] = content.decode("utf-8-sig")
        except UnicodeDecodeError as error:
            raise AnalyzerError(f"file resource {name} is not UTF-8 at byte {error.start}; convert it") from None
    result = base64.b85encode(zlib.compress(msgspec.json.encode(texts))).decode()
    if len(result) > PACKED_BYTES_MAX:
        raise AnalyzerError(
            f"the file resources {', '.join(texts)} take {len(result) // KIB} KiB compressed, and an analyzer may have "
            f"{PACKED_BYTES_MAX // KIB} KiB; remove some entries"
        )
    return result


def with_files(parameters: str, files: str, *, is_multi: bool = False) -> str:
    """Return the parameters with each file reference replaced by the lines of its file in `files` (see `packed`)."""
    if not files:
        return parameters
    texts = msgspec.json.decode(zlib.decompress(base64.b85decode(files)), type=dict[str, str])
    described = decode_parameters(parameters)
    for kind, options in components(described, is_multi=is_multi):
        name, target = _FILE_OPTIONS.get(kind, ("", ""))
        if name and name in options and isinstance(inline := options.get(target, []), list):
            lines = map(str.strip, texts[options.pop(name)["resource_name"]].splitlines())
            options[target] = [*inline, *filter(None, lines)]
    return msgspec.json.encode(described).decode()
