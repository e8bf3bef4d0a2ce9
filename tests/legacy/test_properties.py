"""The released readers of single properties."""

from __future__ import annotations

import pytest

from elanus.model.properties import is_enabled
from elanus.model.recall import TARGET_RECALL, collection_target
from elanus.quotas.rates import limit_of


@pytest.mark.parametrize(("text", "value"), [("0.5", 0.5), ("-1", None), ("much", None)])
def test_invalid_number_counts_as_unset(text: str, value: float | None) -> None:
    assert collection_target({TARGET_RECALL: text}) == limit_of({"own": text}, "own") == value


def test_undeclared_switch_is_read() -> None:
    assert is_enabled({"own": "True"}, "own") and is_enabled({"own": "perhaps"}, "own", default=True)
    assert not is_enabled({}, "own")
