"""Records in a new function the revision and pooling of its local model, so that all nodes give the same vectors."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from elanus.functions.encoders.config import Encoding
from elanus.functions.encoders.names import is_directory_name, is_hub_name
from elanus.functions.parameters import Parameters, lowercase_keys
from elanus.functions.providers.local import may_be_encoder
from elanus.functions.providers.models import (
    INGESTION_PROMPT,
    LOCAL,
    PLUGIN_REVISION,
    REVISION,
    SEARCH_PROMPT,
    Models,
    read_encoding,
)
from elanus.model import pooling
from elanus.model.schema import FunctionSchema
from elanus.model.types import FunctionType


def uses_custom_model(function: FunctionSchema) -> bool:
    """Return whether the function embeds with a model from the hub or a directory, or configures a local model."""
    parameters = Parameters(function.params)
    if function.function_type != FunctionType.TEXT_EMBEDDING or parameters.text("provider").lower() != LOCAL:
        return False
    name = _model_name(function)
    is_configured = any(map(parameters.text, (INGESTION_PROMPT, SEARCH_PROMPT, pooling.POOLING, pooling.MAX_TOKENS)))
    return is_configured or is_hub_name(name) or is_directory_name(name)


def may_use_plugin(function: FunctionSchema) -> bool:
    """Return whether the function embeds with a local model whose name is none that Elanus runs itself."""
    is_local = Parameters(function.params).text("provider").lower() == LOCAL
    name = _model_name(function)
    return (
        function.function_type == FunctionType.TEXT_EMBEDDING and is_local and bool(name) and not may_be_encoder(name)
    )


async def pin_plugin_revision(
    function: FunctionSchema, existing: Sequence[FunctionSchema], models: Models, *, may_record: bool
) -> FunctionSchema:
    """Return a function that `may_use_plugin` with the revision that its plug-in declares, if it does.

    Like `pin_revision`, it keeps that of a namesake in `existing`, also if that has none. Without `may_record`, a new
    function gets none, and the plug-in is not loaded.
    """
    name, params = _model_name(function), lowercase_keys(function.params)
    if params.get(PLUGIN_REVISION):
        return function
    namesakes = [other for other in existing if other.name == function.name and _model_name(other) == name]
    revision = ""
    if namesakes:
        revision = lowercase_keys(namesakes[0].params).get(PLUGIN_REVISION, "")
    elif may_record:
        revision = await models.local.read_plugin_revision(name)
    if not revision:
        return function
    return msgspec.structs.replace(function, params={**function.params, PLUGIN_REVISION: revision})


async def pin_revision(function: FunctionSchema, existing: Sequence[FunctionSchema], models: Models) -> FunctionSchema:
    """Return a function that `uses_custom_model` with its `revision`, a commit or a digest, and its `model.pooling`.

    What a function does not name, it keeps of its namesake in `existing`, so that neither repeating a collection's
    creation nor altering a prompt changes the vectors. So does the copy of an earlier release's function, which names
    its exact revision and nothing more. Raises RequestError.
    """
    name, params = _model_name(function), lowercase_keys(function.params)
    namesakes = (other for other in existing if other.name == function.name and _model_name(other) == name)
    original = next(
        (lowercase_keys(other.params) for other in namesakes), params if pooling.is_recorded(params) else {}
    )
    was_recorded = pooling.is_recorded(original)
    was_ignored = bool(original) and not was_recorded and _same_encoding(params, original)
    named = Encoding() if was_ignored else read_encoding(params)
    kept = read_encoding(original) if was_recorded else Encoding()
    encoding = Encoding(named.pooling or kept.pooling, named.tokens_max or kept.tokens_max)
    revision = params.get(REVISION) or original.get(REVISION, "")
    model = await models.local.inspect(name, revision, encoding)
    if model is None:
        return function
    params[REVISION] = model.revision
    is_unrecorded = bool(original) or model.revision == revision
    if is_unrecorded and encoding == Encoding():
        return msgspec.structs.replace(function, params=params)

    is_confirmed = pooling.SOURCE not in params or named.pooling != kept.pooling
    if named.pooling and is_confirmed:
        modes, source = named.pooling, pooling.PARAMETER
    elif original:
        modes, source = kept.pooling, original.get(pooling.SOURCE, pooling.MODULES)
    else:
        modes, source = model.encoding.pooling, model.pooling_source
    tokens_max = model.encoding.tokens_max
    # Release 0.4.0 lowered a greater length to the model's own. Sending that function again must not change it.
    has_model_length = bool(original) and kept.tokens_max in (0, model.model_tokens_max)
    if has_model_length:
        tokens_max = min(tokens_max, model.model_tokens_max)
    params |= {pooling.POOLING: modes, pooling.MAX_TOKENS: str(tokens_max), pooling.SOURCE: source}
    return msgspec.structs.replace(function, params=params)


def _same_encoding(params: Mapping[str, str], other: Mapping[str, str]) -> bool:
    return all(params.get(key) == other.get(key) for key in (pooling.POOLING, pooling.MAX_TOKENS))


def _model_name(function: FunctionSchema) -> str:
    return Parameters(function.params).text("model_name")
