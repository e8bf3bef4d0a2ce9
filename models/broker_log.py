"""Every behaviour of the log on a message broker within small bounds: messages late, twice, out of order or lost,
answers that name a copy, owners that overlap, truncation, a follower that answers Strong reads.

What counts is decided by the production code itself (`elanus.wal.mq.fencing.accept`), which the switches bend. There is
one topic, to which anybody may append at any time. Each owner takes over when the coordinator has given out its term.
Two of the same term are two attempts at one term, which no coordinator wants and the log still has to bear. A message
that was sent is stored at any later time, or never; some are stored a second time, still later.
Breadth-first search visits every reachable state, so the counter-example of a rule left out is a shortest one.

What must hold
  kept      whoever serves under a term has found every record of a lower one that is ever acknowledged
  ordered   what an opener finds of a term has consecutive numbers
  denied    a record whose sender was told that it is certainly not written is never found
  calm      nobody who may serve takes a log that is whole for a damaged one
  strong    a follower that answers a read knows every record that was acknowledged before the read came

Rules (each a switch)
  higher_open    an OPEN counts only with a term above the current one
  current_term   data count only with the current term
  next_number    data count only with the next number of their term
  cut            who begins to read after a truncation takes the term from the first data
  own_token      an opener serves if the current term was opened by its own OPEN, not by one like it
  read_gap       an owner reads what stands between its messages, and does not go by the broker's answer
  deny_by_term   "certainly not written" is said when a higher term is current, not when a message did not count
  keep_one       truncation keeps one record that is not needed any more
  own_mark       a follower answers when it has read a message of its own, not as far as the broker says the log goes

That the opener asks the meta store for its term once more (`confirm`) is no switch: here it only spares alarms.

Run it: python models/broker_log.py
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from exploring import Found, first_broken, report, search

from elanus.wal.mq.fencing import CUT, WHOLE, Claim, Kind, Standing, accept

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
    """Of the owners, in the order in which they may begin."""
    records: int = 1
    """Per owner."""
    copies: int = 0
    """So many messages are stored twice."""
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
# Take minutes: for `python models/broker_log.py`, not for tests.
WIDE = (
    Bounds(records=2, copies=2),
    Bounds(records=3, truncates=True),
    Bounds(terms=(1, 2, 3), records=2),
    Bounds(records=2, copies=1, truncates=True, follower=True),
)


class Owner(NamedTuple):
    """`last`, `standing`, `counted`: how far it has put the topic through the rule, and which of its own messages
    counted. `found`: what it recovered."""

    serving: bool
    sent: int
    acked: int
    last: int
    standing: Standing
    counted: frozenset[int]
    found: frozenset[Record]


class State(NamedTuple):
    """Everything. Messages stand at their places in `log`; those below `first` were truncated. `flying`: messages on
    their way, of which `copies` may still be stored twice. `opening`: owners whose OPEN was sent. `wanted`: what was
    acknowledged when the one Strong read came."""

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
    """The first owner serves an empty log."""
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


def counts(rules: Rules, standing: Standing, claim: Claim) -> Standing | None:
    """`accept`, without the rules that are switched off."""
    kind, term, number, token = claim
    if kind == Kind.OPEN and not rules.higher_open:
        return Standing(term, 0, token, standing.cut)
    if kind == Kind.DATA and not rules.current_term and term < standing.term and number == standing.next_number:
        return standing._replace(next_number=number + 1)
    if kind == Kind.DATA and not rules.next_number and term == standing.term:
        return standing._replace(next_number=number + 1)
    return accept(standing, claim)


def count(rules: Rules, state: State, through: int) -> tuple[Standing, list[tuple[int, Record]]]:
    """What counts up to a message, as who begins to read now sees it: the standing, and the records with places."""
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
    """The owner's records that were."""
    return set() if owner is None else {(term, number, token) for number in range(owner.acked)}


def broken(state: State, bounds: Bounds) -> str:
    """Which property does not hold; empty when all do."""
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
    """Everything that can happen next."""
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
    if not owner.serving:  # what it knew of the topic is of no use any more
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
                f"owner {token} takes the log for damaged",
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
    """Where a message stands: its answer may name any of them."""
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
    """The broker has said where the owner's next message stands."""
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
    name = f"{term}/{number}, told to stand at {told}"
    if number in counted or not rules.read_gap:
        yield f"owner {token} acknowledges {name}", _become(state, place, read._replace(acked=number + 1))
        return
    ended = _become(state, place, read._replace(serving=False))
    if standing.term > term or not rules.deny_by_term:
        denied = ended._replace(denied=state.denied | {(term, number, token)})
        yield f"owner {token} says that {name}, is certainly not written", denied
    else:
        yield f"owner {token} does not know about {name}, and ends", ended


def _truncate(state: State, rules: Rules) -> Iterator[tuple[str, State]]:
    """At the last record below `replay_from`, which names the last one that is not needed."""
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
        yield "a Strong read comes", _send(came, MARK)
        return
    for through in _copies(state, MARK) if rules.own_mark else range(state.first, len(state.log)):
        known = state.flushed | {record for _, record in count(rules, state, through)[1]}
        if not state.wanted <= known:
            stale = state._replace(broken="strong: a follower answered without an acknowledged record")
            yield f"the follower answers as of {through}", stale


def explore(rules: Rules, bounds: Bounds, states_max: int = 3_000_000) -> Found:
    """What the rules allow within the bounds."""
    return search(
        initial(bounds), lambda state: steps(state, rules, bounds), lambda state: broken(state, bounds), states_max
    )


def without(rule: str) -> Rules:
    """All rules but one."""
    return replace(Rules(), **{rule: False})


def breaks(rule: str) -> Found:
    """A counter-example for a rule left out, within the smallest bounds that show one."""
    return first_broken(lambda bounds: explore(without(rule), bounds), SMALLEST)


def main() -> None:
    """Print a counter-example for each rule, then what the rules together allow."""
    report(Rules, breaks, lambda bounds: explore(Rules(), bounds), (*CHECKED, *WIDE))


if __name__ == "__main__":
    main()
