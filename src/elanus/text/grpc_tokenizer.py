"""The `grpc` tokenizer: calls a remote server that implements Milvus's `milvus.proto.tokenizer.Tokenizer` service.

Any user who can create a collection or run an analyzer can supply the address, so only addresses that the operator
allows (`TokenizerAllowlist`) are called. Analyzers run on the event loop and on compute threads, and neither may block
on a server. So a remote analyzer sets `Tokenizer.waits` and runs through `run_analysis`. Filters analyze text wherever
they run, so they cannot use it (`fields.check_text_fields`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

import numpy as np
import pyarrow as pa

from elanus.base.addresses import Address, is_loopback, parse_address
from elanus.base.errors import CorruptedError
from elanus.base.protobuf import chunk, content, contents, fields, number
from elanus.base.runtime.interfaces import Compute
from elanus.base.runtime.offload import run_or_offload
from elanus.base.runtime.thread_pools import ThreadPool
from elanus.model.errors import FunctionUnavailableError
from elanus.text.errors import AnalyzerError
from elanus.text.parameters import Parameters, words
from elanus.text.tokenizers import Tokenizer
from elanus.text.tokens import Tokens, dictionary_encode_terms

METHOD: Final = "/milvus.proto.tokenizer.Tokenizer/Tokenize"
RESPONSE_WITHIN_S: Final = 10.0
CALLS_MAX: Final = 32
"""Concurrent calls per batch of texts."""
THREADS: Final = 8
"""Batches in flight at once."""

_THREADS: Final = ThreadPool("tokenizers", THREADS)


class TokenizerAllowlist:
    """The allowlist of tokenizer servers, as `Address.origin` values. The composition root sets it."""

    allowed: frozenset[str] = frozenset()


async def run_blocking[T](function: Callable[..., T], *arguments: Any) -> T:
    """Run a function that uses a remote analyzer, on threads that may block."""
    return await _THREADS.run(function, *arguments)


async def run_analysis[T](
    compute: Compute, waits: bool, cost_us: float, function: Callable[..., T], *arguments: Any
) -> T:
    """Run a text analysis like `run_or_offload`, or on the blocking pool if the analyzer `waits`."""
    if waits:
        return await run_blocking(function, *arguments)
    return await run_or_offload(compute, cost_us, function, *arguments)


async def run_first_analysis[T](compute: Compute, waits: bool, function: Callable[..., T], *arguments: Any) -> T:
    """Run a text analysis that may have to load a dictionary, on a thread that may block."""
    return await (run_blocking if waits else compute.run_io)(function, *arguments)


def remote_tokenizer(parameters: Parameters) -> Tokenizer:
    """Build the tokenizer from `endpoint` and `parameters`. Raises AnalyzerError if they are invalid."""
    address, options = _address(parameters.get("endpoint")), b"".join(_options(parameters.get("parameters", [])))
    if "tls" in parameters:
        raise AnalyzerError(
            "grpc tokenizer: files for tls cannot be named; https:// uses the server's system trust store"
        )
    return Tokenizer(
        lambda texts: _tokens(texts, _call_tokenizer(address, options, texts.to_pylist())), waits=True, is_remote=True
    )


def _address(endpoint: object) -> Address:
    if endpoint is None:
        raise AnalyzerError("grpc tokenizer must set endpoint")
    try:
        address = parse_address(endpoint) if isinstance(endpoint, str) else None
    except ValueError:
        address = None
    if address is None or address.target.strip("/"):
        raise AnalyzerError(f"grpc tokenizer endpoint [{endpoint}] is not an address such as http://127.0.0.1:50051")
    if address.origin not in TokenizerAllowlist.allowed:
        raise AnalyzerError(
            f"grpc tokenizer endpoint [{endpoint}] may not be called: the setting models.tokenizers of the server does "
            f"not list {address.origin}"
        )
    return address


def _options(described: object) -> Iterator[bytes]:
    """Yield each option encoded as a field of the request message."""
    if not isinstance(described, list):
        raise AnalyzerError("grpc tokenizer parameters must be array")
    for one in described:
        if not isinstance(one, dict) or not isinstance(one.get("key"), str):
            raise AnalyzerError("grpc tokenizer parameters item must be an object with key and values")
        values = words(one.get("values"), f"grpc tokenizer values of {one['key']}")
        parts = [chunk(1, one["key"].encode()), *(chunk(2, value.encode()) for value in values)]
        yield chunk(2, b"".join(parts))


# --- calls ----------------------------------------------------------------------------------------------------------
def _call_tokenizer(address: Address, options: bytes, texts: Sequence[str]) -> list[bytes]:
    """Call the server for each text and return the responses."""
    import grpc

    call, pending, responses = _method(address.origin), deque[Any](), list[bytes]()
    try:
        for text in texts:
            if len(pending) == CALLS_MAX:
                responses.append(pending.popleft().result())
            pending.append(call.future(chunk(1, text.encode()) + options, timeout=RESPONSE_WITHIN_S))
        responses += [one.result() for one in pending]
    except grpc.RpcError as error:
        for one in pending:
            one.cancel()
        subject = f"the tokenizer at {address.origin} returned {error.code().name}: {error.details()}"
        if error.code() is grpc.StatusCode.INVALID_ARGUMENT:
            raise AnalyzerError(subject) from None
        raise FunctionUnavailableError(subject) from None
    return responses


@cache
def _method(origin: str) -> Any:
    """Return the Tokenize stub on a cached channel."""
    import grpc

    parts = urlsplit(origin)
    is_secure = parts.scheme == "https"
    target = parts.netloc if parts.port else f"{parts.netloc}:{443 if is_secure else 80}"
    options = [("grpc.enable_http_proxy", 0)] if is_loopback(parts.hostname or "") else []
    if is_secure:
        return grpc.secure_channel(target, grpc.ssl_channel_credentials(), options).unary_unary(METHOD)
    return grpc.insecure_channel(target, options).unary_unary(METHOD)


class _Token(NamedTuple):
    """A token as the server returns it, with byte offsets and its position among the words."""

    term: str
    start: int
    end: int
    position: int


def _tokens(texts: pa.Array, responses: Sequence[bytes]) -> Tokens:
    """Decode the responses. Raises FunctionUnavailableError if one is invalid."""
    try:
        found = [[_token(one) for one in contents(fields(response), 1)] for response in responses]
    except (CorruptedError, UnicodeDecodeError) as error:
        raise FunctionUnavailableError(f"the tokenizer returned an invalid response: {error}") from None
    every = [token for of_text in found for token in of_text]
    counts = np.array([len(of_text) for of_text in found], np.int64)
    starts, ends, positions = np.array([token[1:] for token in every], np.int64).reshape(-1, 3).T
    sizes = np.array([len(text.encode()) for text in texts.to_pylist()], np.int64)
    if ((starts < 0) | (starts > ends) | (ends > np.repeat(sizes, counts)) | (positions < 0)).any():
        raise FunctionUnavailableError(
            "the tokenizer returned an invalid response: a token's offsets lie outside its text"
        )
    numbers, terms = dictionary_encode_terms(pa.array([token.term for token in every], pa.large_string()))
    offsets = np.concatenate((np.zeros(1, np.int64), np.cumsum(counts)))
    one = np.ones(len(every), np.int32)
    return Tokens(
        terms, numbers, positions.astype(np.int32), one, starts.astype(np.int32), ends.astype(np.int32), offsets
    )


def _token(data: bytes) -> _Token:
    message = fields(data)
    return _Token(content(message, 1).decode(), number(message, 2), number(message, 3), number(message, 4))
