"""A read's few strings travel as a list, but only to a caller that accepts one."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from elanus.model.columns import BINARY, STRING, FewStrings
from elanus.model.reads import QueryResult, ShardRead
from elanus.model.types import ConsistencyLevel
from elanus.nodes.protocols.codec import methods
from elanus.nodes.protocols.contracts import Streaming


@pytest.mark.parametrize("kind", [STRING, BINARY], ids=str)
@pytest.mark.parametrize("is_marked", [True, False])
def test_only_a_marked_call_gets_lists(kind: object, is_marked: bool) -> None:
    method = methods(Streaming)["query"]
    call = method.encode_call([ShardRead(vchannel="+lists", level=ConsistencyLevel.BOUNDED)], {})
    if not is_marked:  # as release 0.2.0 sends it
        call = msgspec.msgpack.encode({"read": msgspec.msgpack.decode(call)["read"]})
    sent = FewStrings(["é".encode(), b"", b"\0"], kind, np.array([True, False, True]))
    received = method.decode_result(method.encode_result(QueryResult(row_count=3, keys=sent), memoryview(call))).keys
    assert isinstance(received, FewStrings) == is_marked
    assert received.values == sent.values and received.valid.tolist() == [True, False, True]
