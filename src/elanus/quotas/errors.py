"""Quota errors, with the messages that Milvus clients recognize."""

from __future__ import annotations

from typing import Final

from elanus.base.errors import Action, ElanusError

_REJECTED: Final = "request is rejected by grpc RateLimiter middleware, please retry later"


class DiskQuotaError(ElanusError):
    """A disk quota is reached. Nothing was done: delete data or raise the quota."""

    code = 9

    def __init__(self, note: str = "") -> None:
        refusal = "quota exceeded[reason=disk quota exceeded, please allocate more resources]"
        super().__init__(f"{refusal}; {note}" if note else refusal)


class RateLimitError(ElanusError):
    """A rate limit is exceeded. Nothing was done; SDKs retry automatically."""

    code = 8
    action = Action.RETRY

    def __init__(self, rate: float, share: float = 1.0) -> None:
        """`share` is the part of the rate that the refusing proxy may admit."""
        message = f"{_REJECTED}: rate limit exceeded[rate={rate:g}]"
        if share < 1:
            message += f"; this proxy process's share is {share * rate:.4g}, so spread the calls over all of them"
        super().__init__(message)
