"""Compares the server's reads with the model's."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from operator import itemgetter
from typing import Any

from pymilvus import AnnSearchRequest, MilvusException, RRFRanker

import elanus
from tests.model.filters import EVERY_ROW, Filter
from tests.model.session import NAME, LongRead, Session, is_refused
from tests.model.state import Row, State, newest_by_key, random_values

LONG_READ_ROWS = 400
CONCURRENT_SEARCHES = 12
REPEATED = Filter("note < 3", lambda row: row["note"] < 3)
"""It is read after every operation, so its cached plans and masks must follow every change."""


def check_reads(session: Session) -> None:
    state = session.state.loaded()
    _check_query(session, EVERY_ROW, "")
    for condition in (REPEATED, session.choose_filter()):
        _check_query(session, condition, session.choose_principal())
        _check_search(session, condition, session.choose_principal())
    if session.long_reads:
        check_long_read(session, session.rng.choice(session.long_reads), session.choose_name())
    earlier = session.rng.choice([state, *(past.state for past in session.readable)])
    if keys := {row["id"] for row in session.sample(list(earlier.rows))}:
        rows = session.client.get(NAME, sorted(keys), state.field_names, **session.acting_as())
        check_rows(state, rows, newest_by_key(state.select(lambda row: row["id"] in keys)))


def begin_long_read(session: Session) -> LongRead:
    rows = _read_first_rows(session, NAME, 0)
    check_rows(session.state, rows, newest_by_key(session.state.rows)[:LONG_READ_ROWS])
    return LongRead(rows.extra["iterator_session_ts"], session.state)


def check_long_read(session: Session, read: LongRead, name: str = NAME) -> None:
    """A query that is repeated at its timestamp returns the same rows, or is refused for a named reason."""
    try:
        rows = _read_first_rows(session, name, read.timestamp)
    except MilvusException as error:
        assert read.refusal and re.search(read.refusal, error.message), error.message
        session.long_reads.remove(read)
        return
    check_rows(replace(read.state, added={}), rows, newest_by_key(read.state.rows)[:LONG_READ_ROWS])


def _read_first_rows(session: Session, name: str, timestamp: int) -> Any:
    """Make the call of an iterator's page. Unlike an iterator, it can go to a server that has restarted."""
    options = {"guarantee_timestamp": timestamp} if timestamp else {}
    fields = session.state.field_names
    connection = session.client._get_connection()
    return connection.query(name, "", fields, limit=LONG_READ_ROWS, iterator="True", **options, **session.acting_as())


def _check_query(session: Session, condition: Filter, principal: str) -> None:
    state, partition = session.state.loaded(), session.choose_partition()
    names = [partition] if partition else None
    options = {"partition_names": names, **session.acting_as(principal)}
    query = partial(session.client.query, session.choose_name(), condition.text, **options)
    if is_refused(partial(query, limit=1), state.released & {partition}):
        return
    matching = state.select(condition.matches, principal, partition)
    assert query(["count(*)"])[0]["count(*)"] == len(matching), condition.text
    limit = session.rng.choice((3, 300))
    check_rows(state, query(state.field_names, limit=limit), newest_by_key(matching)[:limit])


def check_concurrent_searches(session: Session) -> None:
    """Send searches at once, which the server merges, with one that is invalid and one that its client gives up."""
    conditions = REPEATED, session.choose_filter()
    with ThreadPoolExecutor(CONCURRENT_SEARCHES) as threads:
        options = {"anns_field": session.vector_field, **session.acting_as()}
        invalid = threads.submit(session.client.search, NAME, [[1.0] * 99], REPEATED.text, **options)
        vector = random_values(session.rng, 0)["vector"]
        threads.submit(session.client.search, NAME, [vector], REPEATED.text, timeout=0.001, **options)
        checks = []
        for _ in range(4 * CONCURRENT_SEARCHES):
            condition, vector = session.rng.choice(conditions), random_values(session.rng, 0)["vector"]
            checks.append(
                threads.submit(_compare_hits, session, condition, session.choose_principal(), vector, "plain")
            )
    for check in checks:
        check.result()
    assert isinstance(invalid.exception(), MilvusException)


def _check_search(session: Session, condition: Filter, principal: str) -> None:
    vector = random_values(session.rng, 0)["vector"]
    _compare_hits(session, condition, principal, vector, session.rng.choice(("plain", "plain", "iterator", "hybrid")))


def _compare_hits(session: Session, condition: Filter, principal: str, vector: list[float], kind: str) -> None:
    state, client, limit = session.state.loaded(), session.client, 12
    options = {"limit": limit, "output_fields": state.field_names, **session.acting_as(principal)}
    if kind == "plain":
        (hits,) = client.search(NAME, [vector], condition.text, anns_field=session.vector_field, **options)
    elif kind == "iterator":
        options["anns_field"] = session.vector_field
        hits = drain(client.search_iterator(NAME, [vector], batch_size=5, filter=condition.text, **options))
    else:
        request = AnnSearchRequest([vector], "vector", {}, limit, condition.text)
        (hits,) = client.hybrid_search(NAME, [request], RRFRanker(), **options)

    def distance(row: Row) -> float:
        return sum((left - right) ** 2 for left, right in zip(row["vector"], vector, strict=True))

    matching = state.select(condition.matches, principal)
    rows = [_project(state, {**hit["entity"], "id": hit["id"]}) for hit in hits]
    assert len({row["id"] for row in rows}) == len(rows) and bool(rows) == bool(matching), (kind, condition.text)
    for hit, row in zip(hits, rows, strict=True):
        assert row in [_project(state, stored) for stored in matching if stored["id"] == row["id"]], (kind, row)
        assert kind == "hybrid" or abs(hit["distance"] - distance(row)) < 0.01, (kind, hit)
    if session.config.index_type == "FLAT" or kind == "iterator":
        nearest = newest_by_key(sorted(matching, key=distance, reverse=True))
        # Rows that share a key may use up a segment's hits, so only the first hit is certain.
        certain = limit if len(nearest) == len(matching) else 1
        assert list(map(distance, rows))[:certain] == sorted(map(distance, nearest))[:certain], (kind, condition.text)


def check_export(session: Session, state: State, name: str = NAME, as_of: str | None = None) -> None:
    """Compare all rows of each partition, and of the whole collection."""
    principal = session.choose_principal()
    for partition in ("",) if session.config.has_partition_key else ("", *state.partitions):
        names = [partition] if partition else []
        read = partial(elanus.read, session.client, name, partitions=names, as_of=as_of, **session.acting_as(principal))
        if not is_refused(read, state.unloaded(partition)):
            rows = decode_exported(read().read_all())
            check_exported(state, rows, state.select(EVERY_ROW.matches, principal, partition))


def check_exported(state: State, rows: list[Row], matching: list[Row]) -> None:
    """Expect each partition's newest row of a key, in key order unless a key repeats."""
    if len(newest_by_key(matching)) == len(matching):
        check_rows(state, rows, newest_by_key(matching))
        return
    newest = {(row["id"], row["partition"]): row for row in matching}.values()
    order = itemgetter("id", "version", "vector")
    check_rows(state, sorted(rows, key=order), sorted(newest, key=order))


def decode_exported(table: Any) -> list[Row]:
    return [row | json.loads(row["$meta"]) | {"document": json.loads(row["document"])} for row in table.to_pylist()]


def check_rows(state: State, rows: Iterable[Row], expected: list[Row]) -> None:
    returned = [_project(state, row) for row in rows]
    for row, modelled in zip(returned, expected, strict=False):
        assert row == _project(state, modelled), f"the server has {row}, and the model {modelled}"
    assert len(returned) == len(expected), f"the server has {len(returned)} rows, and the model {len(expected)}"


def _project(state: State, row: Row) -> Row:
    return {name: list(row[name]) if name in ("vector", "list") else row[name] for name in state.field_names}


def drain(iterator: Any) -> list[Any]:
    rows = []
    while batch := iterator.next():
        rows += list(batch)
    iterator.close()
    return rows
