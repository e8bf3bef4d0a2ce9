"""The JSON scanning kernel, checked against full decoding."""

from __future__ import annotations

import json
import threading
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from elanus.base.jit import is_compiled
from elanus.expr.compiled.scan import locate
from elanus.expr.execution import json_shredding
from elanus.model.columns import Column

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not is_compiled(), reason="this platform has no numba: nothing is compiled"),
]


@pytest.fixture(scope="module", autouse=True)
def compiled() -> None:
    """Compile the kernel; until then, columns are decoded instead."""
    column = Column(pa.array([b"1"], pa.large_binary()))
    while json_shredding.scanned_column(column, ()) is None:
        threading.Event().wait(0.05)


KEYS = st.sampled_from(["a", "b", "aa", "é", "", "k/0", 'q"', "a\nb", "x" * 20])
NUMBERS = st.one_of(
    st.integers(-5, 5),
    st.sampled_from([10**17, 10**18 - 1, -(10**18) + 1, 10**18, 2**63, -(2**63), 2**70]),
    st.floats(allow_nan=False, allow_infinity=False),
)
VALUES = st.recursive(
    st.one_of(st.none(), st.booleans(), NUMBERS, st.text('aé中\\"{}[],: \n', max_size=5)),
    lambda inner: st.one_of(st.lists(inner, max_size=3), st.dictionaries(KEYS, inner, max_size=3)),
    max_leaves=8,
)
PATHS = st.lists(st.one_of(KEYS.filter(bool), st.integers(0, 2)), max_size=3).map(tuple)


@st.composite
def spelled(draw: st.DrawFn, value: Any) -> str:
    """Draw a JSON text for a value, with arbitrary whitespace, escapes and repeated keys."""
    blank = draw(st.sampled_from(["", "", " ", "\n\t "]))
    if isinstance(value, list):
        inner = f"{blank},{blank}".join(draw(spelled(item)) for item in value)
        return f"[{blank}{inner}{blank}]"
    if isinstance(value, dict):
        members = [(key, draw(spelled(item))) for key, item in value.items()]
        if members and draw(st.booleans()):
            members.insert(0, (members[-1][0], draw(st.sampled_from(["1", '"x"', "null", "{}", '{"a":1}']))))
        texts = [f"{json.dumps(key, ensure_ascii=draw(st.booleans()))}{blank}:{blank}{text}" for key, text in members]
        return "{" + blank + f"{blank},{blank}".join(texts) + blank + "}"
    return json.dumps(value, ensure_ascii=draw(st.booleans()))


DOCUMENTS = st.one_of(st.none(), VALUES.flatmap(spelled).map(str.encode), st.just(b""), st.just(b"-0"), st.just(b"1E3"))


def same(left: json_shredding.Shred, right: json_shredding.Shred) -> None:
    assert left.kinds.tolist() == right.kinds.tolist()
    assert left.integers.tolist() == right.integers.tolist()
    assert left.numbers.tobytes() == right.numbers.tobytes()
    assert left.strings.to_pylist() == right.strings.to_pylist()
    assert left.solid.tolist() == right.solid.tolist()


@pytest.mark.extended
@settings(max_examples=134, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(DOCUMENTS, min_size=1, max_size=12), st.tuples(PATHS, PATHS, PATHS), st.integers(0, 3))
def test_scanning_matches_decoding(documents: list[bytes | None], paths: Any, start: int) -> None:
    """Holds for any formatting, path and column slice; the scan may only fall back to decoding."""
    valid = np.array([document is not None for document in documents], np.bool_)
    values = pa.array([document if document is not None else b'{"a":1}' for document in documents], pa.large_binary())
    column = Column(values, None if valid.all() else valid).slice(min(start, len(documents) - 1), len(documents))
    for path in paths:
        found = json_shredding.scanned_column(column, path)
        if found is not None:
            same(found, json_shredding.decoded_column(column, path))
    assert len(locate.dispatcher().signatures) == 1, "it was compiled twice, the second time while a filter waited"


@pytest.mark.extended
def test_plain_documents_are_not_decoded() -> None:
    """Numbers, strings and booleans after other members and inside lists are found by scanning alone."""
    document = {"o": {"a": [1, {"z": "}"}], "b": "x,]"}, "n": -12, "f": 2.5, "s": "é中", "t": True, "l": [[], 7]}
    texts = [json.dumps(document, ensure_ascii=False), json.dumps(document, separators=(",", ":"), ensure_ascii=False)]
    column = Column(pa.array([text.encode() for text in texts * 3], pa.large_binary()))
    for path, kind in (
        (("n",), json_shredding.INTEGER),
        (("f",), json_shredding.FLOAT),
        (("s",), json_shredding.STRING),
        (("t",), json_shredding.BOOL),
        (("l", 1), json_shredding.INTEGER),
        (("o", "b"), json_shredding.STRING),
        (("o", "a", 1, "z"), json_shredding.STRING),
        (("o", "n"), json_shredding.MISSING),
        (("n", "x"), json_shredding.MISSING),
        (("l", 2), json_shredding.MISSING),
    ):
        found = json_shredding.scanned_column(column, path)
        assert found is not None
        assert found.kinds.tolist() == [kind] * 6
        same(found, json_shredding.decoded_column(column, path))
