"""Divides texts into batches within a provider's limits on texts and tokens per request.

Token counts are estimated, since each model has its own tokenizer. If a provider refuses a batch anyway, it is halved.
So is a batch of documents that takes too long or exceeds a rate limit, and `BatchLimits` remembers that.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.base.lru import LruCache
from elanus.base.runtime.interfaces import Clock
from elanus.model.errors import ProviderRefusedError

BYTES_PER_TOKEN: Final = 3
"""English has about four bytes of UTF-8 per token; source code and Chinese have about three."""
_MAY_BE_TOO_LARGE: Final = (400, 413, 422)
"""The statuses with which providers refuse an oversized request. Their messages have nothing in common."""
LIMIT_LIFETIME_S: Final = 600.0
LIMITS_MAX: Final = 1024


class BatchTooLargeError(ProviderRefusedError):
    """A batch of several texts exceeds its model's current limit, so it is halved. No client sees this error."""

    http_status = 413


class BatchLimits:
    """The lowered numbers of texts per batch, by model. Each lasts `LIMIT_LIFETIME_S` from when it was last lowered."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._limits: LruCache[Hashable, tuple[int, float]] = LruCache(LIMITS_MAX)
        """The number of texts, and the monotonic time at which it expires."""

    def allows(self, model: Hashable, text_count: int) -> bool:
        """Return whether a batch of this size may be sent. One of a single text always may."""
        texts_max, expires_s = self._limits.get(model) or (text_count, 0.0)
        return text_count <= texts_max or expires_s <= self._clock.monotonic_s()

    def halve(self, model: Hashable, text_count: int) -> None:
        """Allow only half of a batch that has failed, unless a concurrent one has lowered the limit further."""
        half = (text_count + 1) // 2
        if self.allows(model, half):
            self._limits.put(model, (half, self._clock.monotonic_s() + LIMIT_LIFETIME_S))


def plan_batches(texts: pa.Array, texts_max: int, tokens_max: int) -> list[slice]:
    """Return consecutive batches. A text that exceeds `tokens_max` (0: no limit) gets a batch of its own."""
    offsets = np.concatenate(([0], np.cumsum(pc.binary_length(texts).to_numpy())))
    batches, start = [], 0
    while start < len(texts):
        stop = min(start + texts_max, len(texts))
        if tokens_max:
            fitting = int(np.searchsorted(offsets, offsets[start] + tokens_max * BYTES_PER_TOKEN, "right")) - 1
            stop = min(stop, max(fitting, start + 1))
        batches.append(slice(start, stop))
        start = stop
    return batches


def may_concern_text(refusal: ProviderRefusedError) -> bool:
    """Return whether a provider might accept fewer or other texts."""
    return refusal.http_status in _MAY_BE_TOO_LARGE


async def split_on_refusal(
    send: Callable[[slice], Awaitable[None]], batch: slice, skip: Callable[[int], Awaitable[None]] | None = None
) -> None:
    """Send a batch, or its halves if the provider refuses it.

    If it refuses a single text, this calls `skip` with its position, or without `skip` raises ProviderRefusedError.
    The halves are sent one after the other, so a refusal with another cause costs one call per halving.
    """
    try:
        await send(batch)
        return
    except ProviderRefusedError as refusal:
        is_single = batch.stop - batch.start == 1
        if (is_single and skip is None) or not may_concern_text(refusal):
            raise
    if is_single and skip is not None:
        await skip(batch.start)
        return
    middle = (batch.start + batch.stop) // 2
    await split_on_refusal(send, slice(batch.start, middle), skip)
    await split_on_refusal(send, slice(middle, batch.stop), skip)
