"""Tells the coordinator by how much a data node's memory fell short of a task.

Only an error's class and message cross processes, so the message carries the numbers.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from elanus.base.errors import TooLargeError

_MESSAGE: Final = re.compile(r"a task needs ([\d,]+) bytes of memory, and its node has room for ([\d,]+)")


class Shortage(NamedTuple):
    """A refused reservation, and the largest that would have fitted. Both exclude what no division makes smaller."""

    needed_bytes: int
    room_bytes: int

    def to_error(self) -> TooLargeError:
        """Return the error from which `read_shortage` recovers this value."""
        return TooLargeError(
            f"a task needs {self.needed_bytes:,} bytes of memory, and its node has room for {self.room_bytes:,}; "
            "raise memory.limit (--memory), or give a data node on a bucket a cluster.cache"
        )


def read_shortage(error: TooLargeError) -> Shortage | None:
    """Return the shortage that a refusal states. One from a data node of 0.9.0 states none."""
    match = _MESSAGE.match(error.message)
    return None if match is None else Shortage(*(int(number.replace(",", "")) for number in match.groups()))
