"""The option `model` of `elanus import` and of the Python functions."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from elanus.app.config.local_paths import model_reference
from elanus.exchange.client import call_errors, describe_error, refuse
from elanus.exchange.schema.model_choice import Model, parse_model

_UNLISTED_ORIGIN: Final = re.compile(r"models\.addresses of the server does not list (https?://[\w.:\[\]-]*[\w\]])")


def read_model(option: str | Mapping[str, Any]) -> Model:
    """Like `parse_model`, and name a local model's directory by its absolute path."""
    model = parse_model(option)
    if isinstance(model, str):
        return model_reference(model)
    if model["provider"].lower() == "local" and "model_name" in model:
        return model | {"model_name": model_reference(model["model_name"])}
    return model


@contextmanager
def advising_on_address(local_store: Path | None) -> Iterator[None]:
    """Add to the server's refusal of a model server how to allow it. An import never does that itself."""
    try:
        yield
    except Exception as error:
        match = _UNLISTED_ORIGIN.search(describe_error(error)) if isinstance(error, call_errors()) else None
        if match is None:
            raise
        advice = f"add it to that setting, as in: elanus serve --set models.addresses={match[1]}"
        if local_store is not None:
            advice = (
                f"set ELANUS_MODELS_ADDRESSES={match[1]} in the environment of this command and of each later one that "
                f"searches or writes. If another program has the store open, close it and end the helper: "
                f"elanus stop {shlex.quote(str(local_store))}"
            )
        refuse(error.code, f"{describe_error(error)}. If you trust it with your texts and keys, {advice}")  # type: ignore[attr-defined]
