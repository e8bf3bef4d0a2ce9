"""Request profiles: a tree of timed stages, recorded by hooks in the code that serves the request.

The open stage is a context variable, so tasks inherit it and no function passes it on. While nothing records, a hook
reads that variable and returns. Details describe the work and never hold vectors, keys or field values, because
profiles go into logs and traces.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from contextvars import ContextVar, Token, copy_context
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import Any, Final, cast

import msgspec

from elanus.base.call_ticket import current_ticket

STAGES_MAX: Final = 5000
"""The stages that one recorder keeps. The time of further ones counts toward their parent."""


class Stage(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """One step of a request. Children lie within their parent's interval and may overlap each other.

    `start_ms` counts from the start of the root. An empty `node` means the parent's.
    """

    name: str
    node: str = ""
    start_ms: float = 0.0
    duration_ms: float = 0.0
    details: dict[str, Any] = {}
    children: tuple[Stage, ...] = ()

    @property
    def end_ms(self) -> float:
        """The end of the stage, from the start of the root."""
        return self.start_ms + self.duration_ms

    def walk(self) -> Iterator[Stage]:
        """Yield this stage and all below it, parents first."""
        yield self
        for child in self.children:
            yield from child.walk()

    def named(self, name: str) -> list[Stage]:
        """Return the stages with this name, at any depth."""
        return [one for one in self.walk() if one.name == name]


@dataclass(slots=True)
class _Recording:
    """What the spans of one tree share."""

    now_s: Callable[[], float]
    stages_left: int = STAGES_MAX


class Span:
    """A stage that is being recorded, and the context manager that times it. Several threads may add to it."""

    __slots__ = ("_children", "_counts", "_end_s", "_recording", "_start_s", "_token", "details", "name", "node")

    def __init__(self, recording: _Recording, name: str, node: str, details: dict[str, Any]) -> None:
        self._recording = recording
        self.name = name
        self.node = node
        self.details = details
        self._children: list[Span | Stage] = []
        """A `Stage` comes from another node, with starts by that node's clock."""
        self._counts: list[tuple[str, int]] = []
        self._start_s = 0.0
        self._end_s: float | None = None
        self._token: Token[Span | None]

    def __enter__(self) -> Span:
        self._token = _OPEN.set(self)
        self._start_s = self._recording.now_s()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: object, traceback: TracebackType | None) -> None:
        self._end_s = self._recording.now_s()
        if kind is not None:
            self.details["error"] = kind.__name__
        if kind is not GeneratorExit:  # The garbage collector closes an abandoned coroutine in another context.
            _OPEN.reset(self._token)
        del self._token  # Its context refers to this stage, or to its parent.

    @property
    def has_children(self) -> bool:
        """Whether a stage was recorded within this one."""
        return bool(self._children)

    def note(self, **details: Any) -> None:
        """Set details, which must be plain JSON values."""
        self.details.update(details)

    def count(self, name: str, amount: int) -> None:
        """Add to a numeric detail."""
        self._counts.append((name, int(amount)))

    def attach(self, encoded: bytes, node: str = "") -> None:
        """Add another node's `encoded` profile as a child, if it returned one."""
        if encoded:
            remote = msgspec.msgpack.decode(encoded, type=Stage)
            self._children.append(msgspec.structs.replace(remote, node=remote.node or node))

    def finished(self) -> Stage:
        """Return the tree below this span, which has been left."""
        return self._frozen(self._start_s, self._recording.now_s())

    def encoded(self) -> bytes:
        """Return the tree for another node's `attach`."""
        return msgspec.msgpack.encode(self._frozen(0.0, self._recording.now_s()))

    def _frozen(self, origin_s: float, deadline_s: float) -> Stage:
        """Return the tree with starts from `origin_s`, cutting work that outlived its parent at `deadline_s`."""
        end_s = deadline_s if self._end_s is None else min(self._end_s, deadline_s)
        start_s = min(self._start_s, end_s)
        details = dict(self.details)
        for name, amount in self._counts:
            details[name] = details.get(name, 0) + amount
        children = [
            child._frozen(origin_s, end_s) if isinstance(child, Span) else _shift_tree(child, origin_s, start_s, end_s)
            for child in self._children
        ]
        return Stage(
            name=self.name,
            node=self.node,
            start_ms=1000 * (start_s - origin_s),
            duration_ms=1000 * (end_s - start_s),
            details=details,
            children=tuple(children),
        )

    def _child(self, name: str, node: str, details: dict[str, Any]) -> Span | None:
        if not self._recording.stages_left:
            self.details["truncated"] = True
            return None
        self._recording.stages_left -= 1
        child = Span(self._recording, name, node, details)
        child._start_s = self._start_s
        self._children.append(child)
        return child


class _NotRecorded:
    """A context manager that yields None and suppresses nothing. Built-ins do that in half the time of methods."""

    __enter__: Any = staticmethod(type(None))
    __exit__: Any = staticmethod("".format)


_OPEN: Final[ContextVar[Span | None]] = ContextVar("open_stage", default=None)
_NOT_RECORDED: Final = cast("AbstractContextManager[None]", _NotRecorded())


def open_span() -> Span | None:
    """Return the stage that is being recorded, if any. A task that outlives its request records nothing."""
    span = _OPEN.get()
    return span if span is not None and span._end_s is None else None


def is_recording() -> bool:
    """Return whether the current request is profiled."""
    span = _OPEN.get()
    return span is not None and span._end_s is None


def record(name: str, now_s: Callable[[], float], node: str = "", **details: Any) -> Span:
    """Return the root span of a profile, timed by `now_s`. Inside another profile it is also a stage of that one."""
    parent = open_span()
    child = None if parent is None else parent._child(name, node, details)
    return child or record_apart(name, now_s, node, **details)


def record_apart(name: str, now_s: Callable[[], float], node: str = "", **details: Any) -> Span:
    """Return the root span of a profile that is no part of any other."""
    ticket = current_ticket()
    if ticket is not None and ticket.waited_s:
        details["queue_ms"] = round(1000 * ticket.waited_s, 3)  # before the profile's start
    return Span(_Recording(now_s), name, node, details)


def stage(name: str, **details: Any) -> AbstractContextManager[Span | None]:
    """Return a context manager that records a stage and yields its span, or yields None if nothing records."""
    parent = _OPEN.get()
    if parent is None or parent._end_s is not None:
        return _NOT_RECORDED
    return parent._child(name, "", details) or _NOT_RECORDED


def new_stage(name: str, node: str = "", **details: Any) -> Span | None:
    """Return a stage within the open one, for the caller to enter and leave; None if nothing records."""
    parent = _OPEN.get()
    return None if parent is None or parent._end_s is not None else parent._child(name, node, details)


def discard_stages_after(last: Span) -> None:
    """Remove the open stage's children after `last`: those of an attempt that was given up."""
    if (parent := open_span()) is not None:
        del parent._children[parent._children.index(last) + 1 :]


def note(**details: Any) -> None:
    """Set details of the open stage, if any."""
    if (span := open_span()) is not None:
        span.note(**details)


def count_in_stage(name: str, amount: int) -> None:
    """Add to a numeric detail of the open stage, if any."""
    if (span := open_span()) is not None:
        span.count(name, amount)


def leave_profile() -> None:
    """Keep the current task, which a profiled request has started for other work, out of that profile."""
    _OPEN.set(None)


def carry_profile[T](function: Callable[..., T]) -> Callable[..., T]:
    """Return `function` bound to the open stage, for one call on another thread."""
    return function if _OPEN.get() is None else partial(copy_context().run, function)


def _shift_tree(remote: Stage, origin_s: float, start_s: float, end_s: float) -> Stage:
    """Move another node's tree into its caller's interval: where it was if they share a clock, else to the middle."""
    start_ms, end_ms = 1000 * start_s, 1000 * end_s
    scale = min(1.0, (end_ms - start_ms) / remote.duration_ms) if remote.duration_ms else 1.0
    if start_ms <= remote.start_ms and remote.end_ms <= end_ms:
        start_ms = remote.start_ms
    else:
        start_ms += (end_ms - start_ms - scale * remote.duration_ms) / 2

    def moved(one: Stage) -> Stage:
        return msgspec.structs.replace(
            one,
            start_ms=start_ms - 1000 * origin_s + scale * (one.start_ms - remote.start_ms),
            duration_ms=scale * one.duration_ms,
            children=tuple(map(moved, one.children)),
        )

    return moved(remote)


def exclusive_ms(profile: Stage) -> list[tuple[Stage, float]]:
    """Return every stage with its share of the profile's duration. The shares add up to that duration.

    Each instant belongs to the stages that are running and have no running child, in equal parts.
    """
    stages, parents = [profile], [-1]
    for position, one in enumerate(stages):
        stages += one.children
        parents += [position] * len(one.children)
    starts = [(one.start_ms, 1, position) for position, one in enumerate(stages) if one.duration_ms > 0]
    ends = [(stages[position].end_ms, -1, position) for _, _, position in starts]
    shares, running, busy_children = [0.0] * len(stages), set[int](), [0] * len(stages)
    innermost, before_ms = set[int](), profile.start_ms
    for at_ms, step, position in sorted(starts + ends, key=lambda event: (event[0], -event[1])):
        for leaf in innermost:
            shares[leaf] += (at_ms - before_ms) / len(innermost)
        before_ms = at_ms
        (running.add if step > 0 else running.discard)(position)
        if position:
            busy_children[parents[position]] += step
        for changed in (position, max(parents[position], 0)):
            (innermost.add if changed in running and not busy_children[changed] else innermost.discard)(changed)
    return list(zip(stages, shares, strict=True))


def breakdown(profile: Stage) -> dict[str, float]:
    """Return the milliseconds of `exclusive_ms` by stage name, largest first."""
    totals: defaultdict[str, float] = defaultdict(float)
    for one, share_ms in exclusive_ms(profile):
        totals[one.name] += share_ms
    return dict(sorted(totals.items(), key=lambda item: -item[1]))


def without_shards(stage: Stage) -> Stage:
    """Return only the proxy's stages. Those of shards count rows, segments and matches that row policies hide."""
    children = () if stage.name == "call" else tuple(map(without_shards, stage.children))
    return msgspec.structs.replace(stage, children=children)
