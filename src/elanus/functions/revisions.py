"""Records in a new function which revision of its local model it uses, so that every node loads the same weights."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from elanus.functions.encoders.names import is_directory_name, is_hub_name
from elanus.functions.parameters import Parameters, lowercase_keys
from elanus.functions.providers.models import INGESTION_PROMPT, LOCAL, REVISION, SEARCH_PROMPT, Models
from elanus.model.schema import FunctionSchema
from elanus.model.types import FunctionType


def uses_custom_model(function: FunctionSchema) -> bool:
    """Return whether the function embeds with a model from the hub or a directory, or gives a local model prompts."""
    parameters = Parameters(function.params)
    if function.function_type != FunctionType.TEXT_EMBEDDING or parameters.text("provider").lower() != LOCAL:
        return False
    name = _model_name(function)
    has_prompt = bool(parameters.text(INGESTION_PROMPT) or parameters.text(SEARCH_PROMPT))
    return has_prompt or is_hub_name(name) or is_directory_name(name)


async def pin_revision(function: FunctionSchema, existing: Sequence[FunctionSchema], models: Models) -> FunctionSchema:
    """Return a function that `uses_custom_model` with the parameter `revision` set to a commit or a digest.

    A function that names no revision keeps that of its namesake in `existing`, so that neither repeating a collection's
    creation nor altering a prompt changes the weights. Raises RequestError if the model cannot be used.
    """
    name, revision = _model_name(function), Parameters(function.params).text(REVISION)
    for other in existing:
        if not revision and other.name == function.name and _model_name(other) == name:
            revision = Parameters(other.params).text(REVISION)
    revision = await models.local.resolve_revision(name, revision)
    if not revision:
        return function
    return msgspec.structs.replace(function, params={**lowercase_keys(function.params), REVISION: revision})


def _model_name(function: FunctionSchema) -> str:
    return Parameters(function.params).text("model_name")
