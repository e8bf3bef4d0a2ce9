"""Bounded model check of merging in the WAL on an object store. `object_log.py` checks the chain itself.

The owner of term 1 appends one record per slot. It merges a *run* of acknowledged slots: it stores them as one object,
and deletes those between the first and the last. It may stall or die at any step. Beside it run a successor, whose
reads and fence are separate steps, a truncation by either owner, an erasure, and a reader without a term. That reader
stands for a follower, a backup, a check and a rebuild, or for the previous release, which knows no merged object.

Invariants
  kept      the successor has found every record that is ever acknowledged, unless it was flushed
  whole     a reader that reaches the end has every record that was acknowledged before it began
  anchored  the slot before the truncation marker exists, since an opener takes its absence for data loss
  erased    once an erasure has finished and no merge is in flight, no object holds a record from before it

Rules (each can be switched off)
  merged_first     the merged object is stored before any of its slots is deleted
  confirm          between the last acknowledgement of a run and its deletions, the owner confirms its term
  look_at_merged   a reader that finds a slot absent then looks for a merged object, and only then at the marker
  keep_last        a run's last slot stays
  keep_straddled   truncation keeps a merged object that reaches the marker
  roll_ends_run    no run spans the start of an erasure
  sweep            after its put, the owner deletes a merged object that lies before the marker
  versioned        a run's first slot stays, in a format that the previous release refuses

Run it: python specs/object_log_merge.py
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from exploring import Found, first_broken, report, search


@dataclass(frozen=True)
class Rules:
    merged_first: bool = True
    confirm: bool = True
    look_at_merged: bool = True
    keep_last: bool = True
    keep_straddled: bool = True
    roll_ends_run: bool = True
    sweep: bool = True
    versioned: bool = True


@dataclass(frozen=True)
class Bounds:
    slots: int = 4
    run: int = 3
    """The slots of the one run that is merged."""
    successor: bool = False
    reader: str = ""
    """'', 'current' or 'previous'"""
    erasure: bool = False


SMALLEST = (
    Bounds(successor=True),
    Bounds(reader="current"),
    Bounds(reader="previous"),
    Bounds(slots=5, run=4, erasure=True),
)
CHECKED = (
    Bounds(slots=5, run=4, successor=True, erasure=True),
    Bounds(slots=5, run=4, reader="current"),
    Bounds(slots=5, run=4, reader="previous"),
)
# For `python specs/object_log_merge.py`, not for tests.
WIDE = (Bounds(slots=6, run=4, successor=True, erasure=True),)


class Walk(NamedTuple):
    """The walk of the successor or the reader. `wanted` counts the records that were acknowledged when it began."""

    step: str
    """'slot', 'merged', 'absent', 'end' or 'gone'"""
    at: int
    wanted: int


class State(NamedTuple):
    """The whole model state."""

    acked: int = 0
    """Slots 0 to `acked` - 1 were stored."""
    slots: frozenset[int] = frozenset()
    fence: int | None = None
    is_superseded: bool = False
    marker: int = 0
    deleted_before: int = 0
    """The marker of the last truncation that has finished."""
    run: tuple[int, ...] = ()
    """The slots that the merged object replaces."""
    merge: str = ""
    """'', 'chosen', 'stored', 'swept', 'confirmed' or 'over'"""
    has_merged: bool = False
    """Whether the merged object exists."""
    erase_before: int | None = None
    """The slot of the erasure's first no-op record."""
    successor: Walk | None = None
    reader: Walk | None = None


def _stored(state: State) -> frozenset[int]:
    return state.slots | frozenset(state.run if state.has_merged else ())


def broken(state: State) -> str:
    """Return the violated invariant, or '' if all hold."""
    successor, reader = state.successor, state.reader
    if successor is not None and successor.step == "end" and successor.at < state.acked:
        return f"kept: the successor serves without record {successor.at}"
    if reader is not None and reader.step == "end" and reader.at < reader.wanted:
        return f"whole: a reader ends before record {reader.at}"
    if state.marker and state.marker - 1 not in _stored(state):
        return f"anchored: slot {state.marker - 1} is gone"
    is_settled = state.merge not in ("chosen", "stored")
    if (
        is_settled
        and state.erase_before is not None
        and min(_stored(state)) < state.erase_before < state.deleted_before
    ):
        return f"erased: record {min(_stored(state))} is still stored"
    return ""


def steps(state: State, rules: Rules, bounds: Bounds) -> Iterator[tuple[str, State]]:
    """Yield every possible next step."""
    if state.acked < bounds.slots and state.fence != state.acked:
        yield (
            f"the owner appends {state.acked}",
            state._replace(acked=state.acked + 1, slots=state.slots | {state.acked}),
        )
    if bounds.erasure and state.erase_before is None and state.acked:
        yield f"an erasure begins with slot {state.acked - 1}", state._replace(erase_before=state.acked - 1)
    yield from _merge_steps(state, rules, bounds)
    yield from _truncation_steps(state, rules)
    if bounds.successor:
        yield from _successor_steps(state, rules)
    if bounds.reader:
        yield from _reader_steps(state, rules, bounds)


def _merge_steps(state: State, rules: Rules, bounds: Bounds) -> Iterator[tuple[str, State]]:
    if not state.merge:
        lowest = state.erase_before + 1 if state.erase_before is not None and rules.roll_ends_run else 0
        for first in range(lowest, state.acked - bounds.run + 1):
            run = tuple(range(first + rules.versioned, first + bounds.run - rules.keep_last))
            yield f"the owner chooses {run}", state._replace(run=run, merge="chosen")
    if state.merge == "chosen":
        yield "the owner stores the merged object", state._replace(merge="stored", has_merged=True)
    if state.merge == "stored":
        is_late = rules.sweep and _is_before_marker(state, rules)
        swept = state._replace(merge="over", has_merged=False) if is_late else state._replace(merge="swept")
        yield "the owner looks at the marker", swept
    if state.merge == "swept" and not (rules.confirm and state.is_superseded):
        yield "the owner confirms its term", state._replace(merge="confirmed")
    if state.merge == "confirmed" or (state.merge == "chosen" and not rules.merged_first):
        for slot in state.slots.intersection(state.run):
            yield f"the owner deletes {slot}", state._replace(slots=state.slots - {slot})


def _is_before_marker(state: State, rules: Rules) -> bool:
    """Return whether truncation would delete the merged object."""
    if not rules.keep_straddled:
        return state.run[0] < state.marker
    return state.run[-1] + rules.keep_last < state.marker


def _truncated(state: State, rules: Rules) -> State:
    """Return the state after the deletions of a truncation."""
    has_merged = state.has_merged and not _is_before_marker(state, rules)
    bound = min(state.marker, state.run[0]) if has_merged else state.marker
    retained = max((slot for slot in state.slots if slot < bound), default=0)
    slots = frozenset(slot for slot in state.slots if slot >= retained)
    return state._replace(slots=slots, has_merged=has_merged, deleted_before=state.marker)


def _truncation_steps(state: State, rules: Rules) -> Iterator[tuple[str, State]]:
    if not state.is_superseded or (state.successor is not None and state.successor.step == "end"):
        for marker in range(state.marker + 1, state.acked + 1):
            yield f"the marker moves to {marker}", state._replace(marker=marker)
    if state.marker:
        yield f"a truncation deletes before {state.marker}", _truncated(state, rules)


def _advance(state: State, walk: Walk, *, looks_at_merged: bool) -> Walk:
    """Return the walk after its next request for a slot or a merged object."""
    if walk.at in (state.slots if walk.step == "slot" else state.run if state.has_merged else ()):
        return walk._replace(step="slot", at=walk.at + 1)
    return walk._replace(step="merged" if walk.step == "slot" and looks_at_merged else "absent")


def _successor_steps(state: State, rules: Rules) -> Iterator[tuple[str, State]]:
    walk = state.successor
    if walk is None:
        yield "a successor gets its term", state._replace(is_superseded=True, successor=Walk("slot", state.marker, 0))
    elif walk.step in ("slot", "merged"):
        advanced = _advance(state, walk, looks_at_merged=rules.look_at_merged)
        yield f"the successor asks for {walk.step} {walk.at}", state._replace(successor=advanced)
    elif walk.step == "absent" and walk.at in state.slots:
        yield f"the successor loses {walk.at}", state._replace(successor=walk._replace(step="slot"))
    elif walk.step == "absent":
        yield f"the successor fences {walk.at}", state._replace(fence=walk.at, successor=walk._replace(step="end"))


def _reader_steps(state: State, rules: Rules, bounds: Bounds) -> Iterator[tuple[str, State]]:
    walk, is_previous = state.reader, bounds.reader == "previous"
    if walk is None:
        # The previous release starts at the last slot that it finds before its position, or else refuses.
        start = max((slot for slot in state.slots if slot < max(1, state.marker)), default=None)
        if start is not None:
            begun = Walk("slot", start if is_previous else state.marker, state.acked)
            yield f"a reader begins at {begun.at}", state._replace(reader=begun)
    elif is_previous and rules.versioned and walk.at in state.slots and (not state.run or walk.at >= state.run[0] - 1):
        yield f"the reader refuses slot {walk.at}", state._replace(reader=walk._replace(step="gone"))
    elif walk.step in ("slot", "merged"):
        advanced = _advance(state, walk, looks_at_merged=rules.look_at_merged and not is_previous)
        yield f"the reader asks for {walk.step} {walk.at}", state._replace(reader=advanced)
    elif walk.step == "absent":
        ended = walk._replace(step="gone" if state.marker > walk.at else "end")
        yield "the reader looks at the marker", state._replace(reader=ended)


def explore(rules: Rules, bounds: Bounds) -> Found:
    """Explore all states that the rules allow within the bounds."""
    return search(State(), lambda state: steps(state, rules, bounds), broken)


def breaks(rule: str) -> Found:
    """Return a counterexample for an omitted rule, within the smallest bounds that have one."""
    return first_broken(lambda bounds: explore(replace(Rules(), **{rule: False}), bounds), SMALLEST)


def main() -> None:
    """Print a counterexample for each omitted rule, then check all rules together."""
    report(Rules, breaks, lambda bounds: explore(Rules(), bounds), (*CHECKED, *WIDE))


if __name__ == "__main__":
    main()
