"""Bounded model check of the WAL on an object store.

The model covers delayed and repeated puts, overlapping owners, truncation, and a follower that serves Strong reads. It
has one pchannel. A slot holds one record or a fence. A sent put may execute at any later time, up to
`Bounds.executions` times, and its reply may be lost. The coordinator may raise the term at any time. An opener that
meets the fence of a newer term gives up; this is not a switch, because `confirm` would stop it later anyway.
Breadth-first search visits every reachable state, so each counterexample is a shortest one.

Invariants
  kept      the opener of term t has found every record of a lower term that is ever acknowledged
  forward   a fence names a higher term than that of its slot, so the chain has no cycle
  strong    a follower that serves a read has every record acknowledged before the read arrived

Rules (each can be switched off)
  take_once      a slot is written at most once (conditional put)
  in_order       an owner acknowledges its slots strictly in order
  follow_links   an opener reads from replay_from and follows fences to the terms they name, instead of reading
                 only the term below its own
  read_late      replay_from is read after the opener's term is in the meta store
  start_below    an opener gives up if replay_from is in its own or a higher term, since it would not meet that fence
  compare_term   replay_from moves only while the owner's term is the current one
  confirm        the opener checks its term in the meta store again, after its fence and before its first append
  keep_fences    truncation deletes no fence
  look_at_mark   a reader that takes a missing slot for the end then checks the truncation mark
  mark_first     truncation stores its mark before it deletes

Run it: python specs/object_log.py
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from exploring import Found, first_broken, report, search

Key = tuple[int, int]
"""(term, sequence)"""
Record = Key
"""A record is identified by its slot."""
Value = tuple[str, int]
"""('data', term) or ('fence', term it names)"""


@dataclass(frozen=True)
class Rules:
    take_once: bool = True
    in_order: bool = True
    follow_links: bool = True
    read_late: bool = True
    start_below: bool = True
    compare_term: bool = True
    confirm: bool = True
    keep_fences: bool = True
    look_at_mark: bool = True
    mark_first: bool = True


@dataclass(frozen=True)
class Bounds:
    terms: int = 3
    records: int = 2
    """Per term."""
    flying: int = 2
    executions: int = 1
    """How often one put may be executed."""
    follower: bool = True


SMALLEST = (
    Bounds(terms=2, records=1, flying=1),
    Bounds(terms=3, records=1, flying=1, follower=False),
    Bounds(terms=2, records=2, flying=2, follower=False),
    Bounds(terms=3, records=2, flying=1, follower=False),
)
CHECKED = (
    Bounds(terms=2, records=2, flying=2),
    Bounds(terms=3, records=2, flying=2, follower=False),
)
# May take hours: for `python specs/object_log.py`, not for tests.
WIDE = (
    Bounds(terms=2, records=2, flying=2, executions=2),
    Bounds(terms=3, records=1, flying=1),
    Bounds(terms=3, records=2, flying=2, executions=2, follower=False),
    Bounds(terms=2, records=3, flying=3, follower=False),
)


class Owner(NamedTuple):
    """The owner of an opened term.

    `stored` are the slots whose puts succeeded, and `found` the records it recovered.
    """

    serving: bool
    next: int
    stored: frozenset[int]
    acked: frozenset[int]
    found: frozenset[Record]


class Opener(NamedTuple):
    """A takeover in progress."""

    state: str
    """'walking', 'fenced' or 'gone'"""
    at: Key
    found: frozenset[Record]


class Put(NamedTuple):
    """A data put in flight."""

    key: Key
    left: int


class Follower(NamedTuple):
    """A follower.

    `wanted` are the records acknowledged when the pending read arrived, or None without a read. `absent` means that the
    next slot was found missing.
    """

    at: Key
    known: frozenset[Record]
    wanted: frozenset[Record] | None
    absent: bool
    stale: bool


class State(NamedTuple):
    """The whole model state."""

    slots: tuple[tuple[Key, Value], ...]
    term: int
    replay_from: Key
    flushed: frozenset[Record]
    mark: Key
    owners: tuple[Owner | None, ...]
    openers: tuple[Opener | None, ...]
    puts: frozenset[Put]
    follower: Follower


def initial(bounds: Bounds) -> State:
    """Return the state in which term 1 serves an empty log."""
    first = Owner(True, 0, frozenset(), frozenset(), frozenset())
    owners = (None, first, *[None] * (bounds.terms - 1))
    follower = Follower((1, 0), frozenset(), None, False, False)
    return State((), 1, (1, 0), frozenset(), (1, 0), owners, (None,) * (bounds.terms + 1), frozenset(), follower)


def broken(state: State) -> str:
    """Return the violated invariant, or '' if all hold."""
    for low, high in itertools.combinations(range(1, len(state.owners)), 2):
        old, new = state.owners[low], state.owners[high]
        if old is not None and new is not None:
            lost = {(low, number) for number in old.acked} - new.found
            if lost:
                return f"kept: term {high} serves without {sorted(lost)}"
    for key, (kind, term) in state.slots:
        if kind == "fence" and term <= key[0]:
            return f"forward: the fence at {key} names term {term}"
    return "strong: a follower answered without an acknowledged record" if state.follower.stale else ""


def steps(state: State, rules: Rules, bounds: Bounds) -> Iterator[tuple[str, State]]:
    """Yield every possible next step."""
    if state.term < bounds.terms:
        yield f"the coordinator writes term {state.term + 1}", state._replace(term=state.term + 1)
    for term in range(1, bounds.terms + 1):
        yield from _owner_steps(state, term, rules, bounds)
        if term > 1:
            yield from _opener_steps(state, term, rules)
    yield from _put_steps(state, rules)
    if bounds.follower:
        yield from _follower_steps(state, rules)


def _with(items: tuple, term: int, item: object) -> tuple:
    return (*items[:term], item, *items[term + 1 :])


def _owner_steps(state: State, term: int, rules: Rules, bounds: Bounds) -> Iterator[tuple[str, State]]:
    owner = state.owners[term]
    if owner is None:
        return
    if owner.serving and owner.next < bounds.records and owner.next - len(owner.acked) < bounds.flying:
        put = Put((term, owner.next), bounds.executions)
        sent = state._replace(owners=_with(state.owners, term, owner._replace(next=owner.next + 1)))
        yield f"owner {term} sends {put.key}", sent._replace(puts=state.puts | {put})
    for number in owner.stored - owner.acked:
        if number == len(owner.acked) or not rules.in_order:
            told = owner._replace(acked=owner.acked | {number})
            yield f"owner {term} acknowledges {number}", state._replace(owners=_with(state.owners, term, told))
    if not owner.serving:
        return
    covered = (term, len(owner.acked))
    if owner.acked and covered > state.replay_from and (state.term == term or not rules.compare_term):
        known = state.flushed | owner.found | {(term, number) for number in owner.acked}
        yield f"owner {term} moves replay_from to {covered}", state._replace(replay_from=covered, flushed=known)
    if state.mark < state.replay_from:
        yield f"owner {term} marks {state.replay_from}", state._replace(mark=state.replay_from)
    limit = state.mark if rules.mark_first else state.replay_from
    for key, value in state.slots:
        if key < limit and (value[0] == "data" or not rules.keep_fences):
            yield f"owner {term} deletes {key}", state._replace(slots=_without(state.slots, key))


def _opener_steps(state: State, term: int, rules: Rules) -> Iterator[tuple[str, State]]:
    opener = state.openers[term]
    slots = dict(state.slots)

    def become(new: Opener) -> State:
        return state._replace(openers=_with(state.openers, term, new))

    if opener is None:
        may_read = state.term >= term or not rules.read_late
        is_overtaken = rules.start_below and state.replay_from[0] >= term
        if may_read and not is_overtaken and state.mark <= state.replay_from:
            start = state.replay_from if rules.follow_links else max(state.replay_from, (term - 1, 0))
            yield f"opener {term} reads replay_from {start}", become(Opener("walking", start, state.flushed))
    elif opener.state == "walking" and state.term >= term:
        value = slots.get(opener.at)
        following = (opener.at[0], opener.at[1] + 1)
        if value is None:
            taken = state._replace(slots=_sorted(slots | {opener.at: ("fence", term)}))
            fenced = opener._replace(state="fenced")
            yield (
                f"opener {term} claims {opener.at}",
                taken._replace(openers=_with(state.openers, term, fenced)),
            )
        elif value[0] == "data":
            found = opener.found | {opener.at}
            yield f"opener {term} reads {opener.at}", become(opener._replace(at=following, found=found))
        elif value[1] >= term:
            yield f"opener {term} meets the fence of {value[1]}", become(opener._replace(state="gone"))
        else:
            yield f"opener {term} follows the fence to {value[1]}", become(opener._replace(at=(value[1], 0)))
    elif opener.state == "fenced" and state.owners[term] is None and (state.term == term or not rules.confirm):
        serving = Owner(True, 0, frozenset(), frozenset(), opener.found)
        yield f"opener {term} serves", state._replace(owners=_with(state.owners, term, serving))


def _put_steps(state: State, rules: Rules) -> Iterator[tuple[str, State]]:
    slots = dict(state.slots)
    for put in state.puts:
        term, number = put.key
        owner = state.owners[term]
        assert owner is not None
        rest = state.puts - {put} | ({put._replace(left=put.left - 1)} if put.left > 1 else frozenset())
        mine: Value = ("data", term)
        if slots.get(put.key, mine) == mine or not rules.take_once:
            done = state._replace(slots=_sorted(slots | {put.key: mine}), puts=rest)
            told = owner._replace(stored=owner.stored | {number})
            yield f"put {put.key} is stored", done._replace(owners=_with(state.owners, term, told))
            if put.left > 1:
                yield f"put {put.key} is stored, the reply is lost", done
        else:
            ended = owner._replace(serving=False)
            refused = state._replace(puts=rest, owners=_with(state.owners, term, ended))
            yield f"put {put.key} meets a fence", refused


def _follower_steps(state: State, rules: Rules) -> Iterator[tuple[str, State]]:
    follower = state.follower
    value = dict(state.slots).get(follower.at)
    acked = frozenset((term, number) for term, owner in enumerate(state.owners) if owner for number in owner.acked)
    if follower.stale:
        return
    if follower.wanted is None:
        yield "a Strong read arrives", state._replace(follower=follower._replace(wanted=acked, absent=False))
        return
    if follower.absent and rules.look_at_mark and state.mark > follower.at:
        anew = follower._replace(at=state.replay_from, known=follower.known | state.flushed, absent=False)
        yield f"the follower begins again at {state.replay_from}", state._replace(follower=anew)
    elif follower.absent or (value is None and not rules.look_at_mark):
        stale = not follower.wanted <= follower.known
        answered = follower._replace(wanted=None, absent=False, stale=stale)
        yield f"the follower answers at {follower.at}", state._replace(follower=answered)
    elif value is None:
        yield f"the follower finds {follower.at} absent", state._replace(follower=follower._replace(absent=True))
    elif value[0] == "data":
        after = (follower.at[0], follower.at[1] + 1)
        read = follower._replace(at=after, known=follower.known | {follower.at})
        yield f"the follower reads {follower.at}", state._replace(follower=read)
    else:
        yield "the follower follows a fence", state._replace(follower=follower._replace(at=(value[1], 0)))


def _sorted(slots: dict[Key, Value]) -> tuple[tuple[Key, Value], ...]:
    return tuple(sorted(slots.items()))


def _without(slots: tuple[tuple[Key, Value], ...], key: Key) -> tuple[tuple[Key, Value], ...]:
    return tuple(slot for slot in slots if slot[0] != key)


def explore(rules: Rules, bounds: Bounds, states_max: int = 3_000_000) -> Found:
    """Explore all states that the rules allow within the bounds."""
    return search(initial(bounds), lambda state: steps(state, rules, bounds), broken, states_max)


def without(rule: str) -> Rules:
    """Return all rules except one."""
    return replace(Rules(), **{rule: False})


def breaks(rule: str) -> Found:
    """Return a counterexample for an omitted rule, within the smallest bounds that have one."""
    return first_broken(lambda bounds: explore(without(rule), bounds), SMALLEST)


def main() -> None:
    """Print a counterexample for each omitted rule, then check all rules together."""
    report(Rules, breaks, lambda bounds: explore(Rules(), bounds), (*CHECKED, *WIDE))


if __name__ == "__main__":
    main()
