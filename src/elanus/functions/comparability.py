"""Finds the changes of an embedding function after which its vectors cannot be compared with the stored ones.

Parameters are compared by their effect, so that naming a default or removing an ignored prompt is no change.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from elanus.functions.encoders.config import Encoding
from elanus.functions.parameters import Parameters, lowercase_keys
from elanus.functions.providers.documented import EMBEDDING_USAGE
from elanus.functions.providers.models import LOCAL, PLUGIN_REVISION, REVISION, Models, read_encoding
from elanus.functions.revisions import may_use_plugin
from elanus.model import pooling, prompts
from elanus.model.errors import BadParameterError
from elanus.model.schema import FunctionSchema
from elanus.model.types import FunctionType

EQUAL_REVISION: Final = "revision_is_equal"
"""Declares that an alteration's revision gives the same vectors. It is not stored, so it covers no later one."""
_PROMPTS: Final = (prompts.INGESTION_PROMPT, prompts.SEARCH_PROMPT)
_REVISIONS: Final = (REVISION, PLUGIN_REVISION)
_MODEL: Final = ("provider", "model_name")
_TASKS: Final[tuple[str, ...]] = ("task", "prompt_name")
"""They choose a prompt at the provider."""
_DEFAULT_TASKS: Final = {"vertexai": "DOC_RETRIEVAL"}

type _Settings = dict[str, object]


def without_declaration(function: FunctionSchema) -> FunctionSchema:
    """Return the function without `EQUAL_REVISION`."""
    params = {name: value for name, value in function.params.items() if name.lower() != EQUAL_REVISION}
    return replace(function, params=params)


async def list_vector_changes(
    old: FunctionSchema, new: FunctionSchema, models: Models, *, is_revision_equal: bool
) -> tuple[str, ...]:
    """Return the names of the parameters by which `new`, whose model is pinned, gives other vectors than `old`."""
    if old.function_type != FunctionType.TEXT_EMBEDDING:
        return ()
    before, after = _read_settings(old), _read_settings(new)
    if other_model := tuple(name for name in _MODEL if before[name] != after[name]):
        return other_model
    if before["provider"] == LOCAL:
        defaults = await _find_local_defaults(before, after, old, new, models)
        before, after = defaults | before, defaults | after
    if is_revision_equal:
        before |= {name: after.get(name) for name in _REVISIONS}
    before.setdefault(PLUGIN_REVISION, after.get(PLUGIN_REVISION))  # To record the first one changes no vector.
    return tuple(name for name in before | after if before.get(name) != after.get(name))


def refuse_vector_changes(function_name: str, changes: tuple[str, ...]) -> BadParameterError:
    """Return the error for these changes of a function that has stored vectors."""
    advice = "add a function with a new field, and drop this one once that is filled"
    if set(changes) <= set(_REVISIONS):
        advice += f"; or, if both revisions give the same vectors, add the parameter {EQUAL_REVISION}=true"
    return BadParameterError(
        f"function {function_name} has stored vectors, which could not be compared with new ones after a change of "
        f"{' and '.join(changes)}: {advice}"
    )


def _read_settings(function: FunctionSchema) -> _Settings:
    """Return what decides a function's vectors. A setting that has its default is left out."""
    params, parameters = lowercase_keys(function.params), Parameters(function.params)
    provider = parameters.text("provider").lower()
    usage = EMBEDDING_USAGE.get(provider)
    options = {name: parameters.text(name) for name in _TASKS if usage and name in usage.parameters}
    if options.get("task") == _DEFAULT_TASKS.get(provider, ""):
        del options["task"]
    options |= {name: parameters.text(name) for name in _REVISIONS}
    options[pooling.POOLING] = _read_recorded_encoding(params).pooling
    if may_use_plugin(function):
        del options[REVISION]
    if prompts.are_applied(params):
        options |= {name: parameters.text(name) for name in _PROMPTS}
    settings: _Settings = {"provider": provider, "model_name": parameters.text("model_name")}
    settings |= {name: value for name, value in options.items() if value}
    if provider == LOCAL:  # Even an empty prompt replaces the model's own.
        settings |= {name: params[name] for name in _PROMPTS if name in params}
    if usage and "normalize" in usage.parameters and not parameters.truth("normalize", default=True):
        settings["normalize"] = False
    return settings


async def _find_local_defaults(
    before: _Settings, after: _Settings, old: FunctionSchema, new: FunctionSchema, models: Models
) -> _Settings:
    """Return the revision and the pooling that are in effect where only one of the functions records them."""
    unrecorded = {REVISION, pooling.POOLING} & (before.keys() ^ after.keys())
    if not unrecorded:
        return {}
    recorded = new if pooling.is_recorded(new.params) else old
    revision = "" if REVISION in unrecorded else str(after.get(REVISION, ""))
    model = await models.local.inspect(str(after["model_name"]), revision, _read_recorded_encoding(recorded.params))
    return {} if model is None else {REVISION: model.revision, pooling.POOLING: model.unrecorded_pooling}


def _read_recorded_encoding(params: Mapping[str, str]) -> Encoding:
    return read_encoding(params) if pooling.is_recorded(params) else Encoding()
