"""Bounded model check of the WAL on a message broker.

The model covers delayed, duplicated, reordered and lost messages, acknowledgements that name a duplicate, overlapping
owners, truncation, and a follower that serves Strong reads.

The production code (`elanus.wal.mq.fencing.accept`) decides which messages are accepted; the rule switches weaken it.
There is one topic, to which any process may append at any time. Each owner takes over once the coordinator has issued
its term. Two owners with the same term are two attempts at that term, which the coordinator never intends but the log
must tolerate. A sent message is stored at any later time, or never; some are stored again later. Breadth-first search
visits every reachable state, so each counterexample is a shortest one.

Invariants
  kept      an owner that serves has found every record of a lower term that is ever acknowledged
  ordered   the records that an opener finds of one term have consecutive numbers
  denied    a record reported to its sender as certainly not written is never found
  calm      an owner that may serve never reports an intact log as damaged
  strong    a follower that serves a read has every record acknowledged before the read arrived

Rules (each can be switched off)
  higher_open    an OPEN is accepted only with a term above the current one
  current_term   data is accepted only with the current term
  next_number    data is accepted only with the next sequence number of its term
  cut            a reader that starts after a truncation takes the term from the first data message
  own_token      an opener serves only if its own OPEN, not an identical one, started the current term
  read_gap       an owner reads back the messages between its own instead of trusting the broker's acknowledgement
  deny_by_term   "certainly not written" requires a higher current term, not merely a rejected message
  keep_one       truncation keeps one record that is no longer needed
  own_mark       a follower serves after reading its own marker message, not the end offset that the broker reports

The opener's second term check in the meta store (`confirm`) is not a switch: here it only prevents false alarms.

Run it: python specs/broker_log.py
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from exploring import Found, first_broken, report, search

from elanus.wal.mq.fencing import CUT, WHOLE, Claim, FencingState, Kind, accept

Record = tuple[int, int, int]
"""(term, number, token of the owner)"""


@dataclass(frozen=True)
class Rules:
    higher_open: bool = True
    current_term: bool = True
    next_number: bool = True
    cut: bool = True
    own_token: bool = True
    read_gap: bool = True
    deny_by_term: bool = True
    keep_one: bool = True
    own_mark: bool = True


@dataclass(frozen=True)
class Bounds:
    terms: tuple[int, ...] = (1, 2)
    """The owners' terms, in the order in which they may start."""
    records: int = 1
    """Per owner."""
    copies: int = 0
    """The number of messages that are stored twice."""
    truncates: bool = False
    follower: bool = False


SMALLEST = (
    Bounds(),
    Bounds(follower=True),
    Bounds(copies=1),
    Bounds(records=2),
    Bounds(records=2, copies=1),
    Bounds(terms=(1, 1, 2)),
    Bounds(records=2, truncates=True),
)
CHECKED = (
    Bounds(terms=(1, 1, 2), copies=1),
    Bounds(terms=(1, 2, 3), copies=1, truncates=True),
    Bounds(records=2, follower=True),
    Bounds(copies=2, follower=True),
    Bounds(records=2, copies=1, truncates=True),
)
# These take minutes: for `python specs/broker_log.py`, not for tests.
WIDE = (
    Bounds(records=2, copies=2),
    Bounds(records=3, truncates=True),
    Bounds(terms=(1, 2, 3), records=2),
    Bounds(records=2, copies=1, truncates=True, follower=True),
)


class Owner(NamedTuple):
    """An owner's state.

    `last` is how far it has applied the acceptance rule, `standing` the result, `counted` its own accepted messages,
    and `found` the records it recovered.
    """

    serving: bool
    sent: int
    acked: int
    last: int
    standing: FencingState
    counted: frozenset[int]
    found: frozenset[Record]


class State(NamedTuple):
    """The whole model state.

    `log` holds messages by offset; those below `first` were truncated. `flying` are the messages in flight, of which
    `copies` may still be stored twice. `opening` are the owners whose OPEN was sent. `wanted` are the records that were
    acknowledged when the one Strong read arrived.
    """

    log: tuple[Claim, ...]
    first: int
    flying: frozenset[Claim]
    copies: int
    term: int
    replay_from: tuple[int, int]
    flushed: frozenset[Record]
    owners: tuple[Owner | None, ...]
    opening: frozenset[int]
    denied: frozenset[Record]
    wanted: frozenset[Record] | None
    broken: str


NOTHING: frozenset[Record] = frozenset()
MARK = Claim(Kind.MARK, 0, 0, 0)


def initial(bounds: Bounds) -> State:
    """Return the state in which the first owner serves an empty log."""
    opened = Claim(Kind.OPEN, bounds.terms[0], 0, 1)
    standing = accept(WHOLE, opened)
    assert standing is not None
    first = Owner(True, 0, 0, 0, standing, frozenset(), NOTHING)
    owners = (first, *[None] * (len(bounds.terms) - 1))
    return State(
        (opened,),
        0,
        frozenset(),
        bounds.copies,
        bounds.terms[0],
        (0, 0),
        NOTHING,
        owners,
        frozenset(),
        NOTHING,
        None,
        "",
    )


def counts(rules: Rules, standing: FencingState, claim: Claim) -> FencingState | None:
    """Apply `accept` without the rules that are switched off."""
    kind, term, number, token = claim
    if kind == Kind.OPEN and not rules.higher_open:
        return FencingState(term, 0, token, standing.cut)
    if kind == Kind.DATA and not rules.current_term and term < standing.term and number == standing.next_number:
        return standing._replace(next_number=number + 1)
    if kind == Kind.DATA and not rules.next_number and term == standing.term:
        return standing._replace(next_number=number + 1)
    return accept(standing, claim)


def count(rules: Rules, state: State, through: int) -> tuple[FencingState, list[tuple[int, Record]]]:
    """Read up to `through` as a new reader would; return the standing and the accepted records with their offsets."""
    standing = CUT if state.first and rules.cut else WHOLE
    found = []
    for place in range(state.first, through + 1):
        claim = state.log[place]
        moved = counts(rules, standing, claim)
        if moved is not None:
            standing = moved
            if claim.kind == Kind.DATA:
                found.append((place, claim[1:]))
    return standing, found


def acknowledged(owner: Owner | None, term: int, token: int) -> set[Record]:
    """Return the owner's acknowledged records."""
    return set() if owner is None else {(term, number, token) for number in range(owner.acked)}


def broken(state: State, bounds: Bounds) -> str:
    """Return the violated invariant, or '' if all hold."""
    for high, owner in enumerate(state.owners):
        if owner is None:
            continue
        for low, term in enumerate(bounds.terms):
            if term < bounds.terms[high]:
                lost = acknowledged(state.owners[low], term, low + 1) - owner.found
                if lost:
                    return f"kept: term {bounds.terms[high]} serves without {sorted(lost)}"
        if state.denied & owner.found:
            return f"denied: term {bounds.terms[high]} has found {sorted(state.denied & owner.found)}"
    return state.broken


def steps(state: State, rules: Rules, bounds: Bounds) -> Iterator[tuple[str, State]]:
    """Yield every possible next step."""
    if state.term < max(bounds.terms):
        yield f"the coordinator writes term {state.term + 1}", state._replace(term=state.term + 1)
    for claim in state.flying:
        name = f"{claim.kind.name} {claim.term}/{claim.number} of owner {claim.token}"
        stored = state._replace(log=(*state.log, claim))
        yield f"{name} is stored at {len(state.log)}", stored._replace(flying=state.flying - {claim})
        if state.copies:
            yield f"{name} is stored at {len(state.log)}, and sent again", stored._replace(copies=state.copies - 1)
    for place, term in enumerate(bounds.terms):
        if state.owners[place] is None:
            yield from _open(state, place, term, rules)
        else:
            yield from _serve(state, place, term, rules, bounds)
    if bounds.truncates:
        yield from _truncate(state, rules)
    if bounds.follower:
        yield from _follow(state, rules, bounds)


def _send(state: State, claim: Claim) -> State:
    return state._replace(flying=state.flying | {claim})


def _become(state: State, place: int, owner: Owner) -> State:
    if not owner.serving:  # its view of the topic no longer matters
        owner = owner._replace(sent=owner.acked, last=0, standing=WHOLE, counted=frozenset())
    return state._replace(owners=(*state.owners[:place], owner, *state.owners[place + 1 :]))


def _open(state: State, place: int, term: int, rules: Rules) -> Iterator[tuple[str, State]]:
    token = place + 1
    claim = Claim(Kind.OPEN, term, 0, token)
    if place not in state.opening:
        if state.term >= term:
            yield (
                f"owner {token} sends OPEN {term}",
                _send(state, claim)._replace(opening=state.opening | {place}),
            )
        return
    if state.term != term:  # `confirm` refuses it
        return
    for told in _copies(state, claim):
        standing, found = count(rules, state, told)
        if standing.term != term or (rules.own_token and standing.opener != token):
            continue
        if state.first and (not found or found[0][1][:2] > state.replay_from):
            yield (
                f"owner {token} reports the log as damaged",
                state._replace(broken=f"calm: term {term} misses records below {state.replay_from}"),
            )
            continue
        if any(one[0] == after[0] and after[1] != one[1] + 1 for (_, one), (_, after) in itertools.pairwise(found)):
            yield (
                f"owner {token} reads a log out of order",
                state._replace(broken=f"ordered: term {term} finds {[record[:2] for _, record in found]}"),
            )
            continue
        records = state.flushed | {record for _, record in found}
        owner = Owner(True, 0, 0, told, standing, frozenset(), records)
        yield f"owner {token} has read up to {told} and serves term {term}", _become(state, place, owner)


def _copies(state: State, claim: Claim) -> list[int]:
    """Return the offsets of a message's copies; the acknowledgement may name any of them."""
    return [place for place, one in enumerate(state.log) if one == claim and place >= state.first]


def _serve(state: State, place: int, term: int, rules: Rules, bounds: Bounds) -> Iterator[tuple[str, State]]:
    owner, token = state.owners[place], place + 1
    assert owner is not None
    if not owner.serving:
        return
    if owner.sent < bounds.records:
        sent = _become(state, place, owner._replace(sent=owner.sent + 1))
        claim = Claim(Kind.DATA, term, owner.sent, token)
        yield f"owner {token} sends {term}/{owner.sent}", _send(sent, claim)
    if owner.acked < owner.sent:
        for told in _copies(state, Claim(Kind.DATA, term, owner.acked, token)):
            yield from _judge(state, place, term, told, rules)
    if bounds.truncates and owner.acked and state.term == term and (term, owner.acked - 1) > state.replay_from:
        flushed = state.flushed | owner.found | acknowledged(owner, term, token)
        covered = (term, owner.acked - 1)
        yield f"owner {token} moves replay_from to {covered}", state._replace(replay_from=covered, flushed=flushed)


def _judge(state: State, place: int, term: int, told: int, rules: Rules) -> Iterator[tuple[str, State]]:
    """Handle the broker's acknowledgement of the owner's next message at offset `told`."""
    owner, token = state.owners[place], place + 1
    assert owner is not None
    number, standing, counted = owner.acked, owner.standing, set(owner.counted)
    if told > owner.last + 1 and owner.last + 1 < state.first:
        yield (
            f"owner {token} cannot read what was truncated, and ends",
            _become(state, place, owner._replace(serving=False)),
        )
        return
    for one in range(owner.last + 1, told + 1):
        claim = state.log[one]
        moved = counts(rules, standing, claim)
        if moved is not None:
            standing = moved
            if claim.kind == Kind.DATA and claim.term == term:
                counted.add(claim.number)
    read = owner._replace(last=max(owner.last, told), standing=standing, counted=frozenset(counted - {number}))
    name = f"{term}/{number}, reported at offset {told}"
    if number in counted or not rules.read_gap:
        yield f"owner {token} acknowledges {name}", _become(state, place, read._replace(acked=number + 1))
        return
    ended = _become(state, place, read._replace(serving=False))
    if standing.term > term or not rules.deny_by_term:
        denied = ended._replace(denied=state.denied | {(term, number, token)})
        yield f"owner {token} says that {name}, is certainly not written", denied
    else:
        yield f"owner {token} has an unknown outcome for {name}, and stops", ended


def _truncate(state: State, rules: Rules) -> Iterator[tuple[str, State]]:
    """Truncate at the last record below `replay_from`, which is the last record that is no longer needed."""
    found = count(rules, state, len(state.log) - 1)[1]
    if rules.keep_one:
        places = [place for place, record in found if record[:2] < state.replay_from]
    else:
        places = [place + 1 for place, record in found if record[:2] <= state.replay_from]
    if places and places[-1] > state.first:
        yield f"messages below {places[-1]} are truncated", state._replace(first=places[-1])


def _follow(state: State, rules: Rules, bounds: Bounds) -> Iterator[tuple[str, State]]:
    if state.wanted is None:
        wanted = [
            acknowledged(owner, term, place + 1)
            for place, (owner, term) in enumerate(zip(state.owners, bounds.terms, strict=True))
        ]
        came = state._replace(wanted=frozenset().union(*wanted))
        yield "a Strong read arrives", _send(came, MARK)
        return
    for through in _copies(state, MARK) if rules.own_mark else range(state.first, len(state.log)):
        known = state.flushed | {record for _, record in count(rules, state, through)[1]}
        if not state.wanted <= known:
            stale = state._replace(broken="strong: a follower answered without an acknowledged record")
            yield f"the follower answers as of {through}", stale


def explore(rules: Rules, bounds: Bounds, states_max: int = 3_000_000) -> Found:
    """Explore all states that the rules allow within the bounds."""
    return search(
        initial(bounds), lambda state: steps(state, rules, bounds), lambda state: broken(state, bounds), states_max
    )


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
