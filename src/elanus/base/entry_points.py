"""Loads plug-in classes through entry points. A plug-in is imported only when it is requested by name."""

from __future__ import annotations

from importlib.metadata import entry_points

from elanus.base.errors import Action, ElanusError


class ExtensionError(ElanusError):
    """An installed plug-in cannot be used. The message names its entry point."""

    code = 1100
    action = Action.FIX_REQUEST


def load_extension(group: str, upper_name: str) -> object | None:
    """Instantiate the plug-in whose entry point matches `upper_name` in any case; return None if none is installed.

    Raises ExtensionError if it cannot be loaded or its `name` attribute differs from the entry point's name.
    """
    found = next((one for one in entry_points(group=group) if one.name.upper() == upper_name), None)
    if found is None:
        return None
    try:
        made: object = found.load()()
    except (ImportError, AttributeError) as error:
        raise ExtensionError(f"{found.name}: {found.value} cannot be loaded: {error}") from error
    called = getattr(made, "name", None)
    if not isinstance(called, str) or called.upper() != upper_name:
        raise ExtensionError(f"{found.name}: {found.value} has the name {called}, which must match its entry point")
    return made
