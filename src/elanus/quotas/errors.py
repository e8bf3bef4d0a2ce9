"""Refusals for want of quota, with the texts by which clients of Milvus know them."""

from __future__ import annotations

from typing import Final

from elanus.base.errors import Action, ElanusError

_REJECTED: Final = "request is rejected by grpc RateLimiter middleware, please retry later"


class DiskQuotaError(ElanusError):
    """9: a collection holds all that it may. Nothing was done: delete something, or raise its quota."""

    code = 9

    def __init__(self) -> None:
        super().__init__("quota exceeded[reason=disk quota exceeded, please allocate more resources]")


class RateLimitError(ElanusError):
    """8: more calls than a limit allows. Nothing was done; SDKs send the call again by themselves."""

    code = 8
    action = Action.RETRY

    def __init__(self, rate: float) -> None:
        super().__init__(f"{_REJECTED}: rate limit exceeded[rate={rate:g}]")
