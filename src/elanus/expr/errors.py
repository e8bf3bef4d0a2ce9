"""Errors of the filter language."""

from __future__ import annotations

from elanus.base.errors import ElanusError


class FilterError(ElanusError):
    """A filter is malformed, ill-typed or unsupported.

    The message gives the reason, without the request's context, and ends with `advice` on what to write instead, if
    known.
    """

    code = 1100
    advice: str = ""

    def __init__(self, reason: str, advice: str = "") -> None:
        super().__init__(reason + advice)
        self.advice = advice

    @property
    def reason(self) -> str:
        """The message without the advice."""
        return self.message.removesuffix(self.advice)


class UnknownFunctionError(FilterError):
    """The filter calls an unknown function. Milvus detects this at execution time, not at parse time."""

    code = 1100
