"""The RunAnalyzer call, which shows how an analyzer tokenizes texts.

The handler resolves the analyzers, from a field or from the request's parameters. The encoder tokenizes, since that is
the expensive step and encoding is offloaded by cost (`wire.dispatch`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any, Final

import numpy as np
import pyarrow.compute as pc

from elanus.base.limits import MIB, RESPONSE_BYTES_MAX
from elanus.base.runtime.cancellation import check_cancelled
from elanus.model.channel import hash_keys
from elanus.model.errors import BadParameterError, FieldNotFoundError, RequestError
from elanus.model.read_limits import check_count, check_option_bytes
from elanus.model.requests import CollectionRequest, PartitionsRequest
from elanus.model.schema import FieldSchema
from elanus.nodes.protocols.contracts import Frontend
from elanus.text.analyzer import Analyzer, make_analyzer
from elanus.text.errors import TextError
from elanus.text.fields import field_analyzer, is_analyzed, multi_analyzer_of
from elanus.text.grpc_tokenizer import run_blocking
from elanus.text.tokens import Tokens
from elanus.wire.handlers import loading_progress
from elanus.wire.proto import writer
from elanus.wire.proto.messages import messages
from elanus.wire.proto.parse import parse

ANALYZED_BYTES_MAX: Final = 4 * MIB
"""Limit on the total text size of a call, because every token becomes its own message."""
_TOKEN_BYTES: Final = 64
"""The memory of a token's message, without its term."""
TEXT_COUNT_MAX: Final = 1 << 18
"""Each text takes tens of microseconds, even an empty one."""
_CHUNK_TOKENS: Final = 4096
_RESULTS: Final = 2
"""The number of the response's field `results`."""


class AnalyzeRequest(CollectionRequest, frozen=True, kw_only=True):
    """A RunAnalyzer request. `parameters` define the analyzer, unless `collection` and `field` select one.

    For a multi-analyzer field, `names` has one analyzer name per text, or one for all.
    """

    texts: tuple[bytes, ...]
    parameters: str = ""
    field: str = ""
    names: tuple[str, ...] = ()
    with_detail: bool = False
    with_hash: bool = False


@dataclass(frozen=True, slots=True)
class Analysis:
    """Texts and the analyzer of each. `tokens` is precomputed if an analyzer calls a remote tokenizer."""

    texts: tuple[bytes, ...]
    analyzers: tuple[Analyzer, ...]
    tokens: tuple[Tokens, ...] = ()

    async def awaited(self) -> Analysis:
        """Return this analysis with `tokens` filled in if any analyzer blocks on a remote tokenizer."""
        if not any(analyzer.waits for analyzer in set(self.analyzers)):
            return self
        return replace(self, tokens=await run_blocking(lambda: tuple(self.each())))

    def each(self) -> Iterable[Tokens]:
        """Return the tokens of each text."""
        if self.tokens:
            return self.tokens
        pairs = zip(self.texts, self.analyzers, strict=True)
        return (analyzer.tokens([_decode(text, row)]) for row, (text, analyzer) in enumerate(pairs))

    @property
    def size_bytes(self) -> int:
        """Total size of the texts."""
        return sum(map(len, self.texts))


def request(data: bytes, database: str) -> AnalyzeRequest:
    message = parse("RunAnalyzerRequest", data)
    return AnalyzeRequest(
        database=message.db_name or database,
        collection=message.collection_name,
        texts=tuple(message.placeholder),
        parameters=message.analyzer_params,
        field=message.field_name,
        names=tuple(message.analyzer_names),
        with_detail=message.with_detail,
        with_hash=message.with_hash,
    )


async def analysis(frontend: Frontend, request: AnalyzeRequest) -> Analysis:
    """Validate the request and resolve its analyzers."""
    check_count(max(len(request.texts), len(request.names)), TEXT_COUNT_MAX, "texts to analyze")
    check_option_bytes(len(request.parameters))
    found = Analysis(request.texts, ())
    if found.size_bytes > ANALYZED_BYTES_MAX:
        raise BadParameterError(
            f"run analyzer takes {ANALYZED_BYTES_MAX} bytes of texts at most, got {found.size_bytes}"
        )
    if not request.texts:
        return found
    if not request.collection:
        analyzer = make_analyzer(await frontend.resolve_analyzer(request.parameters))
        return await Analysis(request.texts, (analyzer,) * len(request.texts)).awaited()
    if request.parameters:
        raise RequestError("run analyzer can't use analyzer params and (collection,field) in same time")
    if not request.field:
        raise RequestError("must set field name when collection name was set")
    description = await frontend.describe_collection(request)
    await loading_progress(frontend, request.about_same(PartitionsRequest))
    field = description.schema.field(request.field)
    if field is None:
        raise FieldNotFoundError(request.field)
    return await Analysis(request.texts, _analyzers(field, request)).awaited()


def _analyzers(field: FieldSchema, request: AnalyzeRequest) -> tuple[Analyzer, ...]:
    """Return the field's analyzer for each text."""
    text_count, name_count = len(request.texts), len(request.names)
    if not is_analyzed(field):
        raise RequestError(
            f"analyzer runner for field {field.field_id} not exist, now only support run analyzer by field if field "
            "was bm25 input field"
        )
    analyzers = multi_analyzer_of(field)
    if analyzers is None:
        return (field_analyzer(field),) * text_count
    if not name_count:
        raise RequestError("analyzer names must be set for multi analyzer")
    if name_count not in (1, text_count):
        raise RequestError(
            "only support set one analyzer name for all text or set analyzer name for each text, "
            f"but now analzer name num: {name_count}, text num: {text_count}"
        )
    names = request.names if name_count == text_count else request.names * text_count
    by_name = {name: analyzers.analyzer(name) for name in dict.fromkeys(names)}
    return tuple(map(by_name.__getitem__, names))


def results(request: AnalyzeRequest, found: Analysis) -> bytes:
    """Tokenize the texts and encode the response."""
    response = bytearray(messages().RunAnalyzerResponse(status={}).SerializeToString())
    for chunks in list_tokens(request, found):
        parts = [messages().AnalyzerResult(tokens=chunk).SerializeToString() for chunk in chunks]
        response += writer.chunk(_RESULTS, b"".join(parts))
    return bytes(response)


def list_tokens(request: AnalyzeRequest, found: Analysis) -> Iterator[Iterator[list[dict[str, Any]]]]:
    """Tokenize the texts, and yield each one's tokens in chunks, with the members of Milvus's `AnalyzerToken`.

    Raises TextError once they are too many for a response.
    """
    size_bytes = 0
    for tokens in found.each():
        check_cancelled()
        term_bytes = np.asarray(pc.binary_length(tokens.terms))[tokens.term_numbers]
        size_bytes += _TOKEN_BYTES * len(tokens) + int(term_bytes.sum())
        if size_bytes > RESPONSE_BYTES_MAX:
            raise TextError(f"the tokens would exceed {RESPONSE_BYTES_MAX // MIB} MiB: analyze fewer or shorter texts")
        starts = range(0, len(tokens), _CHUNK_TOKENS)
        yield (_describe(tokens, slice(start, start + _CHUNK_TOKENS), request) for start in starts)


def _describe(tokens: Tokens, part: slice, request: AnalyzeRequest) -> list[dict[str, Any]]:
    check_cancelled()
    terms = tokens.terms.take(tokens.term_numbers[part])
    columns = {"token": terms}
    if request.with_detail:
        columns["start_offset"], columns["end_offset"] = tokens.starts[part], tokens.ends[part]
        columns["position"], columns["position_length"] = tokens.positions[part], tokens.position_lengths[part]
    if request.with_hash:
        columns["hash"] = hash_keys(terms).astype("u8") % 0xFFFFFFFF
    rows = zip(*(column.tolist() for column in columns.values()), strict=True)
    return [dict(zip(columns, row, strict=True)) for row in rows]


def _decode(text: bytes, row: int) -> str:
    try:
        return text.decode()
    except UnicodeDecodeError:
        shown = text[:100].decode("utf-8", "replace")
        raise TextError(
            f"input with analyzer should be utf-8 format, but row: {row} not utf-8 format. data: {shown}"
        ) from None
