"""Warns of the functions whose vectors may not be those that their model's author meant."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from elanus.functions.parameters import lowercase_keys
from elanus.meta.records import Collection
from elanus.model import pooling, prompts
from elanus.model.status import StatusWarning
from elanus.nodes.protocols.monitoring import ProcessReport


def list_unrecorded_models(records: Iterable[Collection]) -> tuple[tuple[str, str], ...]:
    """Return the name and revision of each local model that a function uses without a recorded pooling."""
    all_params = (lowercase_keys(function.params) for record in records for function in record.schema.functions)
    models = {
        (params.get("model_name", ""), params["revision"])
        for params in all_params
        if params.get("provider", "").lower() == "local" and params.get("revision") and not pooling.is_recorded(params)
    }
    return tuple(sorted(models))


def has_doubtful_pooling(record: Collection) -> bool:
    """Return whether a function of the collection has to be checked, or assumes its pooling."""
    sources = (lowercase_keys(function.params).get(pooling.SOURCE) for function in record.schema.functions)
    return pooling.ASSUMED in sources or bool(list_unrecorded_models([record]))


def warn_of_pooling(
    records: Iterable[Collection], reports: Iterable[ProcessReport], database_name: Callable[[int], str]
) -> Iterator[StatusWarning]:
    """Yield a warning for each function whose pooling is assumed, or that a process has found to be wrong."""
    misread = {model for report in reports for model in report.misread_models}
    for record in records:
        for function in record.schema.functions:
            params = lowercase_keys(function.params)
            source, name = params.get(pooling.SOURCE), params.get("model_name", "")
            modes = params.get(pooling.POOLING, "") if source else ""
            if source != pooling.PARAMETER and (name, params.get("revision", ""), modes) in misread:
                problem = f"does not use the pooling of {name}, so its vectors are not the model's own"
                advice = "It keeps its vectors. For the right ones, add a new function with a new field, and drop this."
            elif source == pooling.ASSUMED:
                problem = f"takes the mean of the tokens, since {name} does not say how to pool them"
                advice = "If the model's page agrees, alter the function to pooling=mean; otherwise replace it."
            else:
                continue
            database = database_name(record.database_id)
            yield StatusWarning(
                kind="model_pooling",
                message=f"collection {database}.{record.name}: the function {function.name} {problem}",
                advice=advice,
                database=database,
                collection=record.name,
            )


def warn_of_prompts(record: Collection, database: str) -> Iterator[StatusWarning]:
    """Yield a warning for each function of the collection whose provider drops its prompts."""
    for function in record.schema.functions:
        if ignored := " and ".join(prompts.list_ignored(function)):
            yield StatusWarning(
                kind="prompts_ignored",
                message=f"collection {database}.{record.name}: the function {function.name} ignores its {ignored}",
                advice=f"Its vectors were made without prompts. To use them, add a function with {prompts.APPLY}=true "
                "and a new field, and drop this one. Otherwise alter it to have no prompts.",
                database=database,
                collection=record.name,
            )
