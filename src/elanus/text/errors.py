"""Client errors about analyzers and their input."""

from __future__ import annotations

from elanus.base.errors import Action, ElanusError


class AnalyzerError(ElanusError):
    """The analyzer parameters are invalid or need a missing library. Uses Milvus's wording where it has one."""

    code = 1100
    action = Action.FIX_REQUEST


class TextError(ElanusError):
    """A text cannot be analyzed. The message names its row."""

    code = 1100
    action = Action.FIX_REQUEST
