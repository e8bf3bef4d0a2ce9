"""A remote gRPC tokenizer that follows Milvus's public definition and parses messages with protobuf itself."""

from __future__ import annotations

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

TEXT, NUMBER, PART = 9, 5, 11
MESSAGES = {
    "TokenizationRequest": [("text", 1, TEXT, 1, ""), ("parameters", 2, PART, 3, "Parameter")],
    "Parameter": [("key", 1, TEXT, 1, ""), ("values", 2, TEXT, 3, "")],
    "TokenizationResponse": [("tokens", 1, PART, 3, "Token")],
    "Token": [
        ("text", 1, TEXT, 1, ""),
        *((name, number, NUMBER, 1, "") for name, number in (("offset_from", 2), ("offset_to", 3), ("position", 4))),
    ],
}


def _messages() -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(name="tokenizer.proto", package="milvus.proto.tokenizer", syntax="proto3")
    for name, fields in MESSAGES.items():
        message = file.message_type.add(name=name)
        for field, number, kind, label, other in fields:
            requested = f".milvus.proto.tokenizer.{other}" if other else None
            message.field.add(name=field, number=number, type=kind, label=label, type_name=requested)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    found = {name: pool.FindMessageTypeByName(f"milvus.proto.tokenizer.{name}") for name in MESSAGES}
    return {name: message_factory.GetMessageClass(one) for name, one in found.items()}


class TokenizerServer:
    """A tokenizer that returns the matches of the `pattern` parameter, by default runs of letters.

    The text `down` gets no response and `mad` an invalid one.
    """

    def __init__(self) -> None:
        self.texts: list[str] = []
        self._messages = _messages()
        self._server = grpc.server(ThreadPoolExecutor(4))
        response = grpc.unary_unary_rpc_method_handler(
            self._tokenize, self._messages["TokenizationRequest"].FromString, lambda found: found.SerializeToString()
        )
        handler = grpc.method_handlers_generic_handler("milvus.proto.tokenizer.Tokenizer", {"Tokenize": response})
        self._server.add_generic_rpc_handlers((handler,))
        self.origin = f"http://127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"
        self._server.start()

    def _tokenize(self, request: Any, context: grpc.ServicerContext) -> Any:
        self.texts.append(request.text)
        if request.text == "down":
            context.abort(grpc.StatusCode.UNAVAILABLE, "not now")
        provided = {one.key: list(one.values) for one in request.parameters}
        response = self._messages["TokenizationResponse"]()
        for position, word in enumerate(re.finditer(provided.get("pattern", [r"[^\W\d_]+"])[0], request.text)):
            start, end = (len(request.text[:at].encode()) for at in word.span())
            end += 99 * (request.text == "mad")
            response.tokens.add(text=word.group(), offset_from=start, offset_to=end, position=position)
        return response

    def close(self) -> None:
        """Stop serving."""
        self._server.stop(None).wait()


@contextmanager
def tokenizing() -> Iterator[TokenizerServer]:
    """Run a server on a free port."""
    server = TokenizerServer()
    yield server
    server.close()
