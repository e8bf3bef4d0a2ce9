"""Bounded model check of a shard's manifest.

The model interleaves flushes, compactions, resolutions of delete files into deletion vectors, a partition drop,
failovers, lost replies and WAL truncation. A deletion vector is modelled as further marks. The model has one
shard with two partitions and one primary key, which is the worst case. A record's position and timestamp are its number
in the log. A record is 'p' or 'q' (an insert of the key into that partition), 'D' (a delete of the key in both), 'd' (a
delete in p only) or 'X' (p is dropped). A manifest is a value. A segment holds rows of one partition, each marked with
the delete that hides it (0: none). A flush seals everything up to one position. Tasks of former owners and coordinators
keep running after a failover. Breadth-first search visits every reachable state, so each counterexample is a shortest
one.

Invariant, in every state, for the committed manifest and the previous one
  A new owner that starts from the manifest and the remaining log sees, at every timestamp that the manifest declares
  readable, exactly the rows that the full log says are live, each once. Between the record and the commit of the
  drop of p, rows of p may or may not be visible.

Rules (each can be switched off)
  whole_shard       a flush seals the rows of all partitions up to the position it commits
  flush_from        a flush commits only if flushed_through has not changed since it began
  skip_flushed      replay skips the records that the manifest covers
  deletes_in_file   a flush commits the deletes in its range for the existing segments
  deletes_in_marks  a flush also marks the rows that those deletes hide among the rows it seals
  inputs_present    a compaction commits only if all its inputs still exist
  folded_as_read    its output reflects the deletes of the manifest that it read, not of the one it commits to
  leave_when_all    a delete file is removed when every segment has applied it, not just the new one
  resolved_as_read  a resolution advances its segments to the delete files that it read, not to those it commits to
  resolved_once     a resolution commits only if its segments have resolved nothing else since
  merge_not_behind  a compaction commits only if its inputs have resolved no deletes that its output lacks
  drop_removes      committing a drop removes the partition's segments
  drop_stays        the drop stays recorded, so that later flushes and replays skip the partition's rows
  previous          the replay start follows the previous manifest, not the committed one
  readable_from     a manifest that purged rows declares the oldest timestamp at which it may be read

Run it: python specs/manifest_model.py
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import combinations
from typing import NamedTuple

from exploring import Found, report, search


@dataclass(frozen=True)
class Rules:
    whole_shard: bool = True
    flush_from: bool = True
    skip_flushed: bool = True
    deletes_in_file: bool = True
    deletes_in_marks: bool = True
    inputs_present: bool = True
    folded_as_read: bool = True
    leave_when_all: bool = True
    resolved_as_read: bool = True
    resolved_once: bool = True
    merge_not_behind: bool = True
    drop_removes: bool = True
    drop_stays: bool = True
    previous: bool = True
    readable_from: bool = True


@dataclass(frozen=True)
class Bounds:
    records: int = 4
    terms: int = 2
    segments: int = 3
    """The total number of segments created."""
    compactions: int = 2
    drops: bool = True
    resolutions: int = 0


Row = tuple[int, int]
"""(position, mark)"""


class Segment(NamedTuple):
    number: int
    partition: str
    rows: frozenset[Row]
    folded: int


class DeleteFile(NamedTuple):
    through: int
    deletes: tuple[int, ...]


class Manifest(NamedTuple):
    flushed: int = 0
    segments: frozenset[Segment] = frozenset()
    files: tuple[DeleteFile, ...] = ()
    dropped: bool = False
    readable: int = 0


class Flush(NamedTuple):
    term: int
    after: int
    through: int
    parts: tuple[tuple[str, frozenset[Row]], ...]
    file: DeleteFile | None


class Compaction(NamedTuple):
    inputs: frozenset[Segment]
    partition: str
    rows: frozenset[Row]
    folded: int
    purged: int


class Resolution(NamedTuple):
    before: frozenset[Segment]
    after: frozenset[Segment]


class State(NamedTuple):
    log: str = ""
    term: int = 1
    manifest: Manifest = Manifest()
    before: Manifest = Manifest()
    replay_from: int = 0
    flushes: frozenset[Flush] = frozenset()
    compactions: frozenset[Compaction] = frozenset()
    made: int = 0
    compacted: int = 0
    resolutions: frozenset[Resolution] = frozenset()
    resolved: int = 0


def covers(delete: str, partition: str) -> bool:
    return delete == "D" or (delete == "d" and partition == "p")


def first_delete(log: str, position: int, partition: str, deletes: tuple[int, ...]) -> int:
    """Return the first of these deletes that hides the row, or 0."""
    return next((at for at in deletes if at > position and covers(log[at - 1], partition)), 0)


def records_of(log: str, kinds: str, after: int, through: int) -> tuple[int, ...]:
    return tuple(at for at in range(after + 1, through + 1) if log[at - 1] in kinds)


# --- invariants ---
@cache
def truth(log: str, at: int) -> Counter[tuple[int, str]]:
    deletes = records_of(log, "Dd", 0, at)
    return Counter(
        (one, log[one - 1]) for one in records_of(log, "pq", 0, at) if not first_delete(log, one, log[one - 1], deletes)
    )


def answer(rules: Rules, log: str, replay_from: int, manifest: Manifest, at: int) -> Counter[tuple[int, str]]:
    """Return the rows that a new owner sees from this manifest and the log above `replay_from`."""
    start = max(replay_from, manifest.flushed) if rules.skip_flushed else replay_from
    late = records_of(log, "Dd", max(replay_from, manifest.flushed), at)
    found: Counter[tuple[int, str]] = Counter()
    for segment in manifest.segments:
        pending = tuple(
            one for file in manifest.files if file.through > segment.folded for one in file.deletes if one <= at
        )
        for position, mark in segment.rows:
            hidden = 0 < mark <= at or first_delete(log, position, segment.partition, (*pending, *late))
            if position <= at and not hidden:
                found[(position, segment.partition)] += 1
    replayed = "q" if manifest.dropped and rules.drop_stays else "pq"
    for position in records_of(log, replayed, start, at):
        if not first_delete(log, position, log[position - 1], records_of(log, "Dd", start, at)):
            found[(position, log[position - 1])] += 1
    return found


def fault(rules: Rules, log: str, replay_from: int, manifest: Manifest) -> str:
    """Describe how this manifest's rows are wrong, or return ''."""
    dropping = "X" in log
    for at in range(manifest.readable, len(log) + 1):
        seen, alive = answer(rules, log, replay_from, manifest, at), truth(log, at)
        if dropping:
            doubled = [row for row, count in seen.items() if count > 1]
            if doubled or (manifest.dropped and any(row[1] == "p" for row in seen)):
                return f"shows {sorted(seen)} at {at} though p is dropped"
            seen = Counter({row: count for row, count in seen.items() if row[1] == "q"})
            alive = Counter({row: count for row, count in alive.items() if row[1] == "q"})
        if seen != alive:
            return f"shows {sorted(seen.elements())} at {at} instead of {sorted(alive.elements())}"
    return ""


def broken(fault_of: Callable[[str, int, Manifest], str], state: State) -> str:
    """Return the violated invariant, or '' if all hold."""
    for name, manifest in (("committed", state.manifest), ("previous", state.before)):
        if wrong := fault_of(state.log, state.replay_from, manifest):
            return f"log {state.log}: the {name} manifest {wrong}"
    return ""


# --- steps ---
def commit(state: State, manifest: Manifest) -> State:
    return state._replace(manifest=manifest, before=state.manifest)


def begin_flush(rules: Rules, state: State) -> Iterator[tuple[str, State]]:
    after, through, log = state.manifest.flushed, len(state.log), state.log
    if through == after or any(one.term == state.term for one in state.flushes):
        return
    deletes = records_of(log, "Dd", after, through)
    kept = "pq" if rules.whole_shard else "p"
    parts = []
    for partition in kept:
        if partition == "p" and ("X" in log or state.manifest.dropped):
            continue
        rows = frozenset(
            (at, first_delete(log, at, partition, deletes) if rules.deletes_in_marks else 0)
            for at in records_of(log, partition, after, through)
        )
        if rows:
            parts.append((partition, rows))
    file = DeleteFile(through, deletes) if deletes and state.manifest.segments and rules.deletes_in_file else None
    if state.made + len(parts) <= 9:
        flush = Flush(state.term, after, through, tuple(parts), file)
        yield (
            f"owner {state.term} writes files for {after + 1}..{through}",
            state._replace(flushes=state.flushes | {flush}),
        )


def commit_flush(rules: Rules, bounds: Bounds, state: State, flush: Flush) -> Iterator[tuple[str, State]]:
    manifest, rest = state.manifest, state._replace(flushes=state.flushes - {flush})
    if rules.flush_from and manifest.flushed != flush.after:
        yield f"flush of owner {flush.term} is refused", rest
        return
    if state.made + len(flush.parts) > bounds.segments:
        return
    segments = set(manifest.segments)
    for number, (partition, rows) in enumerate(flush.parts, state.made):
        if partition == "q" or not (rules.drop_stays and manifest.dropped):
            segments.add(Segment(number, partition, rows, flush.through))
    new = manifest._replace(
        flushed=max(manifest.flushed, flush.through),
        segments=frozenset(segments),
        files=manifest.files if flush.file is None else (*manifest.files, flush.file),
    )
    done = commit(state, new)._replace(made=state.made + len(flush.parts))
    yield f"flush of owner {flush.term} commits through {flush.through}", done._replace(flushes=rest.flushes)
    yield f"flush of owner {flush.term} commits through {flush.through}, the reply is lost, it retries", done


def marked(log: str, manifest: Manifest, segment: Segment) -> frozenset[Row]:
    """Return the segment's rows with the manifest's delete files applied."""
    pending = tuple(one for file in manifest.files if file.through > segment.folded for one in file.deletes)
    return frozenset((at, mark or first_delete(log, at, segment.partition, pending)) for at, mark in segment.rows)


def begin_resolution(state: State) -> Iterator[tuple[str, State]]:
    manifest = state.manifest
    through = max((file.through for file in manifest.files), default=0)
    behind = sorted(one for one in manifest.segments if one.folded < through)
    for chosen in (some for size in range(1, len(behind) + 1) for some in combinations(behind, size)):
        after = frozenset(one._replace(rows=marked(state.log, manifest, one), folded=through) for one in chosen)
        task = Resolution(frozenset(chosen), after)
        yield (
            f"a data node resolves the deletes through {through} in {[one.number for one in chosen]}",
            state._replace(resolutions=state.resolutions | {task}, resolved=state.resolved + 1),
        )


def commit_resolution(rules: Rules, state: State, task: Resolution) -> Iterator[tuple[str, State]]:
    manifest, rest = state.manifest, state._replace(resolutions=state.resolutions - {task})
    names = {one.number for one in task.before}
    found = {one for one in manifest.segments if one.number in names}
    if len(found) < len(names) or (rules.resolved_once and found != task.before):
        yield f"resolution in {sorted(names)} is refused", rest
        return
    after = task.after if rules.resolved_as_read else {one._replace(folded=manifest.flushed) for one in task.after}
    segments = (manifest.segments - found) | after
    files = tuple(file for file in manifest.files if file.through > min(one.folded for one in segments))
    yield f"resolution in {sorted(names)} commits", commit(rest, manifest._replace(segments=segments, files=files))


def begin_compaction(state: State) -> Iterator[tuple[str, State]]:
    manifest = state.manifest
    for partition in "pq":
        mine = sorted(one for one in manifest.segments if one.partition == partition)
        for size in (1, 2):
            for inputs in combinations(mine, size):
                if size == 1 and all(file.through <= inputs[0].folded for file in manifest.files):
                    continue
                rows = {row for segment in inputs for row in marked(state.log, manifest, segment)}
                for purged in sorted({0, max((mark for _, mark in rows), default=0)}):
                    left = frozenset(row for row in rows if not 0 < row[1] <= purged)
                    task = Compaction(frozenset(inputs), partition, left, manifest.flushed, purged)
                    names = [one.number for one in inputs]
                    yield (
                        f"a data node merges {names}, purging through {purged}",
                        state._replace(compactions=state.compactions | {task}, compacted=state.compacted + 1),
                    )


def commit_compaction(rules: Rules, bounds: Bounds, state: State, task: Compaction) -> Iterator[tuple[str, State]]:
    manifest, rest = state.manifest, state._replace(compactions=state.compactions - {task})
    names = {one.number for one in task.inputs}
    present = {one.number for one in manifest.segments}
    is_behind = any(one.folded > task.folded for one in manifest.segments if one.number in names)
    if (rules.inputs_present and not names <= present) or (rules.merge_not_behind and is_behind):
        yield f"merge of {sorted(names)} is refused", rest
        return
    if state.made + 1 > bounds.segments:
        return
    kept = {one for one in manifest.segments if one.number not in names}
    folded = task.folded if rules.folded_as_read else manifest.flushed
    if task.rows:
        kept.add(Segment(state.made, task.partition, task.rows, folded))
    least = min((one.folded for one in kept), default=manifest.flushed) if rules.leave_when_all else folded
    new = manifest._replace(
        segments=frozenset(kept),
        files=tuple(file for file in manifest.files if file.through > least),
        readable=max(manifest.readable, task.purged) if rules.readable_from else manifest.readable,
    )
    yield (
        f"merge of {sorted(names)} commits as {state.made}, deletes folded through {folded}",
        commit(rest, new)._replace(made=state.made + 1),
    )


def append(bounds: Bounds, state: State) -> Iterator[tuple[str, State]]:
    if len(state.log) >= bounds.records:
        return
    kinds = "qD" if "X" in state.log else "pqDdX" if bounds.drops else "pqDd"
    for kind in kinds:
        yield f"{len(state.log) + 1} is appended: {kind}", state._replace(log=state.log + kind)


def upkeep(rules: Rules, bounds: Bounds, state: State) -> Iterator[tuple[str, State]]:
    manifest = state.manifest
    if state.term < bounds.terms:
        yield f"owner {state.term + 1} takes over", state._replace(term=state.term + 1)
    if "X" in state.log and not manifest.dropped:
        left = frozenset(one for one in manifest.segments if one.partition == "q" or not rules.drop_removes)
        yield "the drop of p commits", commit(state, manifest._replace(segments=left, dropped=True))
    if state.before != manifest and len(state.log) == manifest.flushed:
        yield "an idle shard commits its manifest again", commit(state, manifest)
    start = state.before.flushed if rules.previous else manifest.flushed
    if start > state.replay_from:
        yield f"replay starts after {start}, the log below is gone", state._replace(replay_from=start)


def successors(rules: Rules, bounds: Bounds, state: State) -> Iterator[tuple[str, State]]:
    yield from append(bounds, state)
    yield from begin_flush(rules, state)
    for flush in state.flushes:
        yield from commit_flush(rules, bounds, state, flush)
    if state.compacted < bounds.compactions:
        yield from begin_compaction(state)
    for task in state.compactions:
        yield from commit_compaction(rules, bounds, state, task)
    if state.resolved < bounds.resolutions:
        yield from begin_resolution(state)
    for resolution in state.resolutions:
        yield from commit_resolution(rules, state, resolution)
    yield from upkeep(rules, bounds, state)


def explore(rules: Rules, bounds: Bounds) -> Found:
    """Explore all states that the rules allow within the bounds."""
    fault_of = cache(partial(fault, rules))  # Most states differ only in their running tasks.
    return search(State(), lambda state: successors(rules, bounds, state), lambda state: broken(fault_of, state))


def without(rule: str) -> Rules:
    """Return all rules except one."""
    return replace(Rules(), **{rule: False})


TIGHT = Bounds(records=3, terms=1, compactions=1)
RESOLVING = Bounds(records=3, terms=1, segments=2, compactions=1, drops=False, resolutions=2)


def tight_bounds(rule: str) -> Bounds:
    """Return bounds within which omitting the rule causes a violation."""
    return RESOLVING if rule in ("resolved_as_read", "resolved_once", "merge_not_behind") else TIGHT


CHECKED = (
    Bounds(records=3, segments=3, compactions=1),
    Bounds(records=3, terms=1, segments=4, compactions=2, drops=False),
    RESOLVING,
)
"""Bounds within which the tests check all rules together exhaustively."""

WIDER = (Bounds(records=4, segments=4, compactions=1), Bounds(records=4, terms=1, segments=5, drops=False))
"""Minutes each; run by hand."""


def main() -> None:
    """Print a counterexample for each omitted rule, then check all rules together."""
    report(
        Rules,
        lambda rule: explore(without(rule), tight_bounds(rule)),
        lambda bounds: explore(Rules(), bounds),
        (*CHECKED, *WIDER),
    )


if __name__ == "__main__":
    main()
