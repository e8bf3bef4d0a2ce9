"""The base class of settings sections."""

from __future__ import annotations

import msgspec


class Section(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A section of settings. A subclass's docstring is shown as the section's description."""
