"""Writes that bring values which the collection would generate: automatic keys, and the outputs of functions.

A collection's properties allow that for every insert. The options `keeps_keys` and `keeps_outputs` allow it for one
request, of a user who could set those properties. A request with an option and no rows only asks whether it is allowed.
"""

from __future__ import annotations

from elanus.model.errors import BadParameterError, NotPermittedError
from elanus.model.properties import ALLOW_INSERT_AUTO_ID_PROPERTY, SUPPLIED_OUTPUTS_PROPERTY, is_enabled
from elanus.model.requests import InsertRequest
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.rows.rules import RowRules


def relax_rules(entry: CollectionEntry, request: InsertRequest) -> RowRules:
    """Return the rules for a request with one of the options. Raises NotPermittedError or BadParameterError."""
    if request.is_partial:
        raise BadParameterError("a write that keeps automatic keys or embeddings must have whole rows")
    description = entry.view.description
    options = {ALLOW_INSERT_AUTO_ID_PROPERTY: request.keeps_keys, SUPPLIED_OUTPUTS_PROPERTY: request.keeps_outputs}
    needed = [key for key, is_set in options.items() if is_set and not is_enabled(description.properties, key)]
    if needed and request.keeping_denied_to:
        raise NotPermittedError("CreateCollection", request.keeping_denied_to, description.database)
    return RowRules(entry.schema, description.properties | dict.fromkeys(needed, "true"), entry.limits)
