"""The embedding model for a table or for documents: a local model's name, or a function's parameters."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any, Final

from elanus.base.addresses import parse_address, split_login
from elanus.base.errors import ElanusError
from elanus.exchange.notes import Advice, Note, Option, warning
from elanus.functions.parameters import lowercase_keys
from elanus.functions.provider_keys import ADDRESS_PARAMETERS, advise_on_key, list_keys
from elanus.functions.providers.documented import EMBEDDING_USAGE
from elanus.model import prompts
from elanus.model.schema import EXTRA_INPUTS

type Model = str | dict[str, str]
"""A local model's name, which is empty for the default, or the parameters of an embedding function."""

MULTILINGUAL_MODEL: Final = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"
_MODEL: Final = Option("model")
_SHOWN_NAME: Final = re.compile(r"[A-Za-z_-]{1,24}")
"""Any other name may be a key that is in the wrong place."""


def parse_model(model: str | Mapping[str, Any]) -> Model:
    """Return a model that is given as a name, as JSON or as a dictionary. Raises ElanusError, which shows no value."""
    if isinstance(model, str):
        if not model.lstrip().startswith("{"):
            if "://" in model:
                example = '{"provider": "openai", "url": "http://HOST:PORT/v1", "model_name": "NAME"}'
                raise ElanusError(Note(_MODEL, f" takes no bare address: name a model server as in {example}"))
            return model
        try:
            model = dict(json.loads(model))
        except json.JSONDecodeError as error:
            raise ElanusError(Note(_MODEL, f" is not JSON: {error.msg}, at character {error.pos + 1}")) from None
    parameters = {str(name).lower(): _spell_value(value) for name, value in model.items()}
    _check_parameters(parameters)
    return parameters


def _spell_value(value: Any) -> str:
    if not isinstance(value, str | int | float):
        raise ElanusError(Note("the values of ", _MODEL, " must be strings, numbers or Booleans"))
    return value if isinstance(value, str) else json.dumps(value)


def _check_parameters(parameters: Mapping[str, str]) -> None:
    provider = parameters.get("provider", "").lower()
    usage = EMBEDDING_USAGE.get(provider)
    if usage is None:
        advice = "for Ollama or vLLM, use openai with a url such as http://127.0.0.1:11434/v1"
        raise ElanusError(Note(_MODEL, f" needs one of the providers {', '.join(EMBEDDING_USAGE)}; {advice}"))
    key_advice = f"It takes no key: {advise_on_key(parameters)}"
    if EXTRA_INPUTS in parameters:
        raise ElanusError(Note(_MODEL, f" takes no {EXTRA_INPUTS}: list a table's columns in ", Option("embed")))
    if unknown := sorted(parameters.keys() - usage.parameters):
        names = ", ".join(name if _SHOWN_NAME.fullmatch(name) else "…" for name in unknown)
        known = ", ".join(sorted(usage.parameters - {EXTRA_INPUTS}))
        advice = f". {key_advice}" if usage.key_variables else ""
        raise ElanusError(Note(_MODEL, f" has {names}, but the parameters of {provider} are {known}{advice}"))
    for name in list_keys(parameters):
        raise ElanusError(Note(f"the {name} of ", _MODEL, f" has a password or a key. {key_advice}"))
    for name in filter(parameters.get, ADDRESS_PARAMETERS):
        try:
            parse_address(parameters[name])
        except ValueError:
            raise ElanusError(
                Note(f"the {name} of ", _MODEL, " is not an address such as http://HOST:PORT/v1")
            ) from None
    if not parameters.get("dim", "0").isdecimal():
        raise ElanusError(Note("the dim of ", _MODEL, " must be a positive integer"))


def with_prompts_applied(parameters: Mapping[str, str]) -> dict[str, str]:
    """Return the parameters with `apply_prompts` if they have a prompt that their provider would drop."""
    has_prompt = parameters.get(prompts.INGESTION_PROMPT) or parameters.get(prompts.SEARCH_PROMPT)
    is_decided = prompts.APPLY in parameters or prompts.are_applied(parameters)
    return {**parameters, prompts.APPLY: "true"} if has_prompt and not is_decided else dict(parameters)


def find_address(parameters: Mapping[str, str]) -> str:
    """Return the address that a function names, without credentials and query, or "" for its provider's own."""
    address = next(filter(None, map(lowercase_keys(parameters).get, ADDRESS_PARAMETERS)), "")
    return split_login(address)[0].partition("?")[0]


def describe_destination(parameters: Mapping[str, str]) -> str:
    """Return where a function sends the texts, or "" if the server embeds them itself."""
    provider = lowercase_keys(parameters).get("provider", "").lower()
    if provider == "local":
        return ""
    address = find_address(parameters)
    return f"the server sends the texts to {f'{address} ({provider})' if address else f'the API of {provider}'}"


def describe_multilingual(collection: str) -> Note:
    """Return the note on a new collection whose text is not English."""
    choice = f"The text is not English, so {collection} gets the model {MULTILINGUAL_MODEL}"
    return warning(f"{choice}, whose first use downloads 480 MB", Advice("; ", _MODEL, " chooses another"), ".")
