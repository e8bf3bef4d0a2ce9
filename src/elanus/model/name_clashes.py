"""The refusal of a hit that would have a stored value and a computed one under the same name."""

from __future__ import annotations

from typing import Final

from elanus.model.errors import BadParameterError

_CLASH_TEXT: Final = "has the name of a computed value"


def refuse_name_clash(name: str, alternative: str = "") -> BadParameterError:
    """Return the error for a stored field or dynamic key of this name. `alternative` is a further remedy."""
    advice = "list the output fields without it" + (f", or {alternative}" if alternative else "")
    return BadParameterError(f"the stored field {name} {_CLASH_TEXT}, and a hit has room for only one: {advice}")


def is_name_clash(message: str) -> bool:
    """Return whether an error is that refusal, rather than a server's that does not know the computed value."""
    return _CLASH_TEXT in message
