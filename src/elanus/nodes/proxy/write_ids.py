"""Issues the ids of a proxy's writes. `streaming.applied_writes` is the owner's side."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

from elanus.base.runtime.interfaces import Runtime
from elanus.model.write_ids import WriteId


class WriteIdSource:
    """The session of one proxy process."""

    def __init__(self, runtime: Runtime) -> None:
        self._clock = runtime.clock
        self._session = runtime.random.token()
        self._last = 0
        self._unsettled: defaultdict[str, dict[int, None]] = defaultdict(dict)
        """By pchannel, the numbers in use, in ascending order."""

    @contextmanager
    def issue(self, pchannel: str) -> Iterator[WriteId]:
        """Yield a new id, which must not be sent after the block has ended."""
        number = self._last = max(self._last + 1, self._clock.now_ms() * 1000)
        unsettled = self._unsettled[pchannel]
        unsettled[number] = None
        try:
            yield WriteId(self._session, number, next(iter(unsettled)))
        finally:
            del unsettled[number]
