"""Checks that the history observed by clients is consistent with a single copy of the data.

Each key is a register that writes set (a delete sets None) and reads return. Every written value is unique, so a read
identifies its write. Times come from a logical counter that ticks at the start and end of every call. A write with an
unknown outcome has no end.

Strong: for each key, there must be an order of all writes and Strong reads that explains the reads, respects real-time
order, and includes each unknown write at most once. The search is Wing and Gong's algorithm with Lowe's memoization of
visited states ("Testing for linearizability", 2017). Two facts make it fast: a matching read can always be taken
immediately, and an unknown write that no read observed can be omitted.

A conditional write sets its value only if it is greater than the current one. If it was reported as applied, it can
only be ordered where the condition holds. If it was reported as skipped, it acts as a read of a value for which the
condition fails. With conditional writes, unobserved unknown writes must be kept, because they can explain those
reports.

Weaker levels: the value read must have been written before the read ended, and must not have been definitely
overwritten at the time the level guarantees. That is the start of a Session read for the client's own writes, and some
seconds before the start of a Bounded read for all writes. Eventually guarantees no such time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from elanus.model.requests import MissingRow
from elanus.testing.history import GuaranteeViolation

FOREVER: Final = 1 << 62
STATES_MAX: Final = 200_000


class Inconsistent(GuaranteeViolation):
    """No order of the writes explains what a client read."""


@dataclass(slots=True)
class Write:
    """A write of one key.

    `ended` is `FOREVER` while the outcome is unknown. `missing` is set for a conditional write and says what it does if
    the key has no value.
    """

    client: str
    key: int
    value: int | None
    begun: int
    ended: int = FOREVER
    ended_s: float = float("inf")
    missing: MissingRow | None = None


@dataclass(slots=True)
class Read:
    """The value that a read returned for one key; `level` is the name of its Milvus consistency level."""

    client: str
    key: int
    value: int | None
    begun: int
    ended: int
    begun_s: float
    level: str


@dataclass(slots=True)
class Register:
    """The history of one key."""

    writes: list[Write] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    skipped: list[Write] = field(default_factory=list)
    """Conditional writes that were reported as skipped."""

    def candidates(self, value: int | None, before: int) -> list[Write | None]:
        """Return the writes of `value` that began before `before`; None stands for the initial state."""
        found: list[Write | None] = [one for one in self.writes if one.value == value and one.begun < before]
        return [None, *found] if value is None else found

    def possible(self, value: int | None, before: int, newer: Sequence[Write]) -> bool:
        """Return whether a read that ended at `before` and must reflect the writes in `newer` could return `value`.

        It could if some write of `value` did not end before any write in `newer` began.
        """
        latest = max((one.begun for one in newer), default=0)
        return any((0 if one is None else one.ended) >= latest for one in self.candidates(value, before))


class ClientHistory:
    """The calls of all clients, by key."""

    def __init__(self) -> None:
        self.registers: dict[int, Register] = defaultdict(Register)
        self._now = 0

    def tick(self) -> int:
        """Advance the logical clock and return it."""
        self._now += 1
        return self._now

    def wrote(self, write: Write) -> None:
        """Record the start of a write."""
        self.registers[write.key].writes.append(write)

    def withdraw(self, write: Write) -> None:
        """Remove a write that was rejected."""
        self.registers[write.key].writes.remove(write)

    def skip(self, write: Write) -> None:
        """Mark a conditional write as skipped."""
        self.withdraw(write)
        self.registers[write.key].skipped.append(write)

    def read(self, read: Read) -> None:
        """Record a completed read."""
        self.registers[read.key].reads.append(read)

    def bounds(self, keys: Iterable[int], begun: int, ended: int) -> tuple[int, int]:
        """Return the minimum and maximum count of these keys that a Strong read in this interval may return."""
        least = most = 0
        for key in keys:
            register = self.registers.get(key)
            if register is None:
                continue
            newer = [one for one in register.writes if one.ended < begun]
            values = {one.value for one in register.writes}
            most += any(value is not None and register.possible(value, ended, newer) for value in values)
            least += not register.possible(None, ended, newer)
        return least, most


def check(history: ClientHistory, bounded_s: float) -> None:
    """Raise `Inconsistent` unless every read satisfied its consistency level. Bounded may lag by `bounded_s`."""
    for key, register in sorted(history.registers.items()):
        for read in register.reads:
            if not register.possible(read.value, read.ended, _promised(register, read, bounded_s)):
                raise Inconsistent(f"T1: {_describe(read)}: {read.level} read, but {_why(register, read)}")
        strong = [read for read in register.reads if read.level == "STRONG"]
        if not is_linearizable(register.writes, strong, register.skipped):
            story = _story(register.writes, strong, register.skipped)
            raise Inconsistent(f"T1: key {key} is not linearizable at Strong: {story}")


def _promised(register: Register, read: Read, bounded_s: float) -> list[Write]:
    """Return the writes that the read must reflect at its consistency level."""
    done = [one for one in register.writes if one.ended < read.begun]
    match read.level:
        case "STRONG":
            return done
        case "SESSION":
            return [one for one in done if one.client == read.client]
        case "BOUNDED":
            return [one for one in done if one.ended_s < read.begun_s - bounded_s]
    return []


def _describe(read: Read) -> str:
    return f"key {read.key}: {read.client} read {read.value} at {read.begun}..{read.ended}"


def _why(register: Register, read: Read) -> str:
    if not register.candidates(read.value, read.ended):
        return "that value had not been written"
    after = [f"{one.value} at {one.begun}..{one.ended}" for one in register.writes if one.ended < read.begun]
    return f"it was overwritten: {after[-3:]}"


def _story(writes: Sequence[Write], reads: Sequence[Read], skipped: Sequence[Write]) -> str:
    calls = [(one.begun, one.ended, f"write {one.value}{' if greater' * (one.missing is not None)}") for one in writes]
    calls += [(one.begun, one.ended, f"did not write {one.value}, as it was not greater") for one in skipped]
    calls += [(one.begun, one.ended, f"read {one.value}") for one in reads]
    return "; ".join(f"{begun}..{'?' if ended == FOREVER else ended} {what}" for begun, ended, what in sorted(calls))


@dataclass(frozen=True, slots=True)
class _Step:
    begun: int
    ended: int
    value: int | None
    is_read: bool
    missing: MissingRow | None = None

    def fits(self, there: int | None) -> bool:
        """Return whether this step can come next when the current value is `there`."""
        if self.missing is None:
            return not self.is_read or self.value == there
        return is_greater(self.missing, self.value, there) != self.is_read


def is_greater(missing: MissingRow, value: int | None, there: int | None) -> bool:
    """Return whether a conditional write of `value` is applied."""
    if there is None or value is None:
        return missing is MissingRow.INSERT
    return value > there


def is_linearizable(writes: Sequence[Write], reads: Sequence[Read], skipped: Sequence[Write] = ()) -> bool:
    """Return whether some order of the writes explains the reads and the outcomes of conditional writes."""
    named = {read.value for read in reads}
    all_count = bool(skipped) or any(one.missing is not None for one in writes)
    steps = [
        _Step(one.begun, one.ended, one.value, False, one.missing)
        for one in writes
        if all_count or one.ended < FOREVER or one.value is None or one.value in named
    ]
    steps += [_Step(one.begun, one.ended, one.value, True) for one in reads]
    steps += [_Step(one.begun, one.ended, one.value, True, one.missing) for one in skipped]
    steps.sort(key=lambda step: step.begun)
    needed = sum(1 << number for number, step in enumerate(steps) if step.ended < FOREVER)
    seen: set[tuple[int, int | None]] = set()
    open_states: list[tuple[int, int | None]] = [(0, None)]
    while open_states:
        done, value = open_states.pop()
        done, ready = _absorb(steps, done, value)
        if done & needed == needed:
            return True
        if (done, value) in seen:
            continue
        seen.add((done, value))
        if len(seen) > STATES_MAX:
            raise Inconsistent("too many orders to try: use fewer clients")
        open_states += [(done | 1 << number, steps[number].value) for number in reversed(ready)]
    return False


def _absorb(steps: Sequence[_Step], done: int, value: int | None) -> tuple[int, list[int]]:
    """Take every read that matches now; return the new `done` mask and the writes that may come next."""
    while True:
        taken = done
        ready: list[int] = []
        horizon = FOREVER + 1
        for number in range(_first_open(done), len(steps)):
            step = steps[number]
            if step.begun > horizon:
                break
            if done >> number & 1:
                continue
            horizon = min(horizon, step.ended)
            if not step.fits(value):
                continue
            if step.is_read:
                taken |= 1 << number
            else:
                ready.append(number)
        # A step can be next only if no other pending step ended before it began.
        if taken == done:
            return done, [number for number in ready if steps[number].begun < horizon]
        done = done | _allowed(steps, taken & ~done, horizon)


def _allowed(steps: Sequence[_Step], chosen: int, horizon: int) -> int:
    allowed = 0
    while chosen:
        lowest = chosen & -chosen
        if steps[lowest.bit_length() - 1].begun < horizon:
            allowed |= lowest
        chosen ^= lowest
    return allowed


def _first_open(done: int) -> int:
    """Return the index of the first step that is not done."""
    return (~done & done + 1).bit_length() - 1
