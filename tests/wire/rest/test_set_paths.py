"""An update's name is a path, a dynamic key or refused, and never a key by mistake."""

import pytest

from elanus.model.errors import BadParameterError
from elanus.model.schema import CollectionSchema
from elanus.rows.schema import assign_field_ids
from elanus.testing.client import FIELDS
from elanus.wire.rest.set_paths import split_paths

SCHEMA = assign_field_ids(CollectionSchema(name="c", fields=FIELDS, enable_dynamic_field=True))


@pytest.mark.parametrize("name", ['m["l"][-1]', "l[-1]", 'm["l"', 'm["l"].x', "l[1:2]", "l[*]", "m[l][0]", "m.l[0]"])
def test_a_malformed_path_is_refused(name: str) -> None:
    with pytest.raises(BadParameterError, match="write a path as in a filter"):
        split_paths(SCHEMA, {name: 1})


def test_a_key_may_have_brackets() -> None:
    keys = dict.fromkeys(("size [cm]", "price[usd]", "age[18-25]", "tags[]"), 1)
    assert split_paths(SCHEMA, keys) == (keys, ())
    _, (path,) = split_paths(SCHEMA, {'$meta["l[-1]"]': 1})
    assert path.steps == ("l[-1]",)
