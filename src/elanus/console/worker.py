"""Serves a job's methods in a worker process. `wire.console.jobs` is the other end."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec
import pyarrow as pa

from elanus.base.errors import ElanusError
from elanus.base.process.worker_pool import serve_job
from elanus.model.requests import IncomingField, QueryReply
from elanus.nodes.protocols.codec import decode
from elanus.wire.console.protocol import WorkerReply, WorkerRequest


def serve(create_job: Callable[[Path], object]) -> None:
    """Create a job from its scratch directory, and call its methods until the server ends the process."""
    serve_job(lambda scratch: partial(respond, create_job(scratch)))


def respond(job: object, message: bytes) -> bytes:
    """Call the method that the message names. An error in the user's input becomes a refusal."""
    request = msgspec.msgpack.decode(message, type=WorkerRequest)
    try:
        reply = WorkerReply(getattr(job, request.method)(*request.arguments))
    except ElanusError as error:
        reply = WorkerReply(refusal=error.message)
    except (pa.ArrowException, OverflowError, UnicodeError) as error:
        reply = WorkerReply(refusal=f"a value cannot be converted: {error}")
    return msgspec.msgpack.encode(reply)


def decode_page(page: bytes) -> list[IncomingField]:
    """Return the columns of an encoded `QueryReply`."""
    fields = decode(page, QueryReply).fields
    return [IncomingField(name=one.field.name, data_type=one.field.data_type, column=one.column) for one in fields]
