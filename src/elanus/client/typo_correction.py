"""Asks for the correction of typos in the body of a REST search, and tells whether the server has made it.

`elanus search` and `elanus.search_text` share it. It imports neither pymilvus nor NumPy.
"""

from __future__ import annotations

from collections.abc import Callable

from elanus.base.errors import ElanusError
from elanus.client.score_fusion import Hit
from elanus.client.text_plan import Body
from elanus.model.name_clashes import is_name_clash
from elanus.model.typos import CORRECT_TYPOS, SEARCHED_TEXT


def with_correction(body: Body) -> Body:
    """Return the search, or each search of a hybrid search, with the parameter `correct_typos`."""
    if "search" in body:
        return body | {"search": list(map(with_correction, body["search"]))}
    params = body.get("searchParams", {})
    if not isinstance(params, dict):
        raise ElanusError("the search parameters must be a JSON object")
    return body | {"searchParams": params | {CORRECT_TYPOS: True}}


def search_corrected(body: Body, search: Callable[[Body], list[Hit]]) -> list[Hit] | None:
    """Return the hits of a corrected search, each with `$query`, or None if the server does not correct typos.

    Such a server ignores the parameter, and either refuses the output field or leaves it out.
    """
    outputs = list(dict.fromkeys([*body["outputFields"], SEARCHED_TEXT]))
    try:
        hits = search(with_correction(body) | {"outputFields": outputs})
    except ElanusError as error:
        if SEARCHED_TEXT in error.message and not is_name_clash(error.message):
            return None
        raise
    return hits if all(hit.get(SEARCHED_TEXT) for hit in hits) else None
