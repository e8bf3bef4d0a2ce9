"""The broker WAL's acceptance rule, checked against a literal reference, and its message format."""

from __future__ import annotations

import random

import pytest

from elanus.base.errors import CorruptedError
from elanus.model.channel import Position
from elanus.wal.log import FormatError
from elanus.wal.mq.fencing import CUT, WHOLE, Claim, FencingState, Kind, accept
from elanus.wal.mq.format import HEADER_BYTES, decode_entry, decode_message, encode_control_message, encode_entry


def counted(claims: list[Claim], standing: FencingState = WHOLE) -> list[int]:
    """Return the positions of the accepted messages."""
    found = []
    for position, claim in enumerate(claims):
        moved = accept(standing, claim)
        if moved is not None:
            standing = moved
            found.append(position)
    return found


def literal(claims: list[Claim]) -> list[int]:
    """A reference for `counted` that applies the rule to the whole history before each message."""
    found: list[int] = []
    for position, claim in enumerate(claims):
        before = [claims[other] for other in found]
        opened = [other.term for other in before if other.kind == Kind.OPEN]
        current = max(opened, default=0)
        if claim.kind == Kind.OPEN and claim.term > current:
            found.append(position)
        if claim.kind == Kind.DATA:
            own = [other for other in before if other.kind == Kind.DATA and other.term == claim.term]
            if claim.term == current and claim.number == len(own):
                found.append(position)
    return found


def any_claims(rng: random.Random) -> list[Claim]:
    """Return random claims with few terms and numbers, so that many are accepted."""
    kinds = [Kind.OPEN, *[Kind.DATA] * 6, Kind.MARK]
    return [
        Claim(rng.choice(kinds), rng.randint(0, 4), rng.choice([0, 0, 1, 1, 2, 3]), rng.randrange(9))
        for _ in range(rng.randrange(40))
    ]


def owners_claims(rng: random.Random) -> list[Claim]:
    """Return the claims of overlapping owners: each sends data only after its open was accepted, sometimes twice."""
    claims: list[Claim] = []
    highest, serving = 0, dict[int, int]()
    for _ in range(rng.randrange(60)):
        term = rng.randint(1, 6)
        if term in serving and rng.random() < 0.9:
            number = serving[term]
            claims.append(Claim(Kind.DATA, term, number, 0))
            serving[term] += 1
            if rng.random() < 0.2:
                claims.append(rng.choice(claims))
        else:
            claims.append(Claim(Kind.OPEN, term, 0, rng.randrange(1 << 64)))
            if term > highest:
                highest, serving[term] = term, 0
    return claims


def test_acceptance_rule_matches_reference() -> None:
    total = 0
    for seed in range(2000):
        claims = any_claims(random.Random(seed))
        assert counted(claims) == literal(claims), claims
        total += len(counted(claims))
    assert total > 2000


def test_reading_may_begin_at_any_accepted_message() -> None:
    for seed in range(500):
        claims = owners_claims(random.Random(seed))
        whole = counted(claims)
        for start in whole:
            found = [start + position for position in counted(claims[start:], CUT)]
            assert found == [position for position in whole if position >= start], (start, claims)


def test_messages_wrongly_accepted_after_truncation_have_lower_terms() -> None:
    """A crash may truncate at any message. Duplicates within the current term cannot be detected there."""
    met = 0
    for seed in range(500):
        claims = [claim._replace(token=0) for claim in owners_claims(random.Random(seed))]
        claims = list(dict.fromkeys(claims))
        whole = counted(claims)
        for start in range(len(claims)):
            term = max([claims[position].term for position in whole if position < start], default=0)
            found = [start + position for position in counted(claims[start:], CUT)]
            assert [position for position in found if claims[position].term >= term] == [
                position for position in whole if position >= start
            ]
            met += any(claims[position].term < term for position in found)
    assert met > 50


@pytest.mark.parametrize("message_bytes_max", [HEADER_BYTES + 1, 100, 977, 1 << 20])
def test_entry_is_split_into_messages_of_any_size(message_bytes_max: int) -> None:
    batches = [[b"a" * 700, b""], [memoryview(b"bcd")[1:]], [bytearray(200), b"e"]]
    first = Claim(Kind.DATA, 5, 70, 99)
    messages = encode_entry("p", first, 8, batches, message_bytes_max)
    assert max(map(len, messages)) <= message_bytes_max
    read = [decode_message(message, "topic") for message in messages]
    assert [message.claim for message in read] == [first._replace(number=70 + at) for at in range(len(messages))]
    assert [message.part for message in read] == list(range(len(messages)))
    assert [message.is_last for message in read] == [False] * (len(messages) - 1) + [True]
    records = decode_entry("p", (5, 8), [message.body for message in read], "topic")
    assert [(position, bytes(record)) for position, record in records] == [
        (Position(5, 8 + number, offset), bytes(record))
        for number, batch in enumerate(batches)
        for offset, record in enumerate(batch)
    ]


def test_damaged_and_foreign_messages_are_named() -> None:
    note = encode_control_message(Kind.OPEN, 3, 1 << 63)
    assert decode_message(note, "t").claim == Claim(Kind.OPEN, 3, 0, 1 << 63)
    for data in (b"", note[:-1], b"x" + note[1:]):
        with pytest.raises(CorruptedError, match="topic-7"):
            decode_message(data, "topic-7")
    for position in (4, 5):
        with pytest.raises(FormatError, match="topic-7"):
            decode_message(note[:position] + b"\xff" + note[position + 1 :], "topic-7")
    (message,) = encode_entry("p", Claim(Kind.DATA, 1, 0, 0), 0, [[b"abc"]], 1000)
    body = decode_message(message, "t").body
    longer = memoryview(bytes(body) + b"x")
    for pchannel, first, data in (
        ("q", (1, 0), body),
        ("p", (1, 1), body),
        ("p", (1, 0), body[:-8]),
        ("p", (1, 0), body[:0]),
        ("p", (1, 0), longer),
    ):
        with pytest.raises(CorruptedError, match="topic-7"):
            decode_entry(pchannel, first, [data], "topic-7")
