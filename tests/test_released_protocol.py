"""The calls between roles and the stored records stay readable for the previous release, and its own for this one."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from tools.list_protocol import breaks, listing

RECORDS = sorted(Path(__file__).parent.joinpath("released/protocols").glob("*.json"))
GATED: tuple[str, ...] = ()
"""Prefixes of the changes that occur only under a newer protocol version, such as a new member of an enum or union."""
UNCALLED = ("call Coordinator.check_row_security is gone", "result of Coordinator.check_row_security is gone")
"""Calls that are gone, and that the previous release offers but never makes. Empty this after a release."""


@pytest.mark.slow
@pytest.mark.parametrize("record", RECORDS, ids=lambda record: record.stem)
def test_protocol_is_compatible_with_the_release(record: Path) -> None:
    released = json.loads(record.read_text())
    found = [change for change in breaks(released, listing()) if not change.startswith(GATED + UNCALLED)]
    assert not found, "\n".join(["these break a rolling upgrade; see Compatibility in CONTRIBUTING.md", *found])


@pytest.mark.parametrize(
    ("fields", "is_compatible"),
    [
        ({"a": [["tuple", "int"], True], "b": ["str", False]}, True),
        ({"a": [["tuple", "int"], True], "b": ["str", True]}, False),
        ({"a": [["tuple", "int"], False]}, False),
        ({"a": [["tuple", "int", "int"], True]}, False),
        ({"a": [["tuple", "str"], True]}, False),
        ({}, False),
    ],
)
def test_only_a_new_field_with_a_default_is_compatible(fields: dict[str, Any], is_compatible: bool) -> None:
    old = {"roots": {"call": ["struct", "Old"]}, "structs": {"Old": {"a": [["tuple", "int"], True]}}}
    new = {"roots": {"call": ["struct", "Renamed"], "another": "int"}, "structs": {"Renamed": fields}}
    assert (not breaks(old, new)) == is_compatible
