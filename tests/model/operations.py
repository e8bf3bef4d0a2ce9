"""The operations. Each changes the server and the model alike, or does nothing if it does not apply."""

from __future__ import annotations

import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial

import grpc
import pytest
from pymilvus import DataType, MilvusException

import elanus
from tests.model.filters import EVERY_ROW
from tests.model.joined_text import check_scores
from tests.model.reads import (
    begin_long_read,
    check_concurrent_searches,
    check_export,
    check_exported,
    check_long_read,
    check_reads,
    check_rows,
    decode_exported,
    drain,
)
from tests.model.session import NAME, Past, Session, is_refused
from tests.model.state import EXPIRED, EXTRA_INPUTS, FIELDS, Row, State, newest_by_key
from tests.support.waiting import wait_until

Operation = Callable[[Session], None]
WEIGHTS: dict[Operation, float] = {}


def operation(weight: float) -> Callable[[Callable[..., None]], Callable[..., None]]:
    def register(function: Callable[..., None]) -> Callable[..., None]:
        WEIGHTS[function] = weight
        return function

    return register


# --- rows -----------------------------------------------------------------------------------------------------------
def _reuse_keys(session: Session, rows: list[Row], partition: str) -> None:
    """Give some of the rows the key of a stored one, as far as the configuration has such writes."""
    config = session.config
    stored = session.state.rows
    if config.replaces_in_partition and not config.repeats_keys:
        stored = tuple(session.state.select(EVERY_ROW.matches, partition=partition or "_default"))
    if config.keys in ("repeated", "unique") or config.replaces_in_partition:
        for row, old in zip(rows, session.sample(newest_by_key(stored)), strict=False):
            row["id"] = old["id"]


def _record_insert(session: Session, rows: list[Row], partition: str) -> None:
    """Add inserted or imported rows to the model."""
    state, partition = session.state, partition or "_default"
    if session.config.keys == "unique":
        state = state.delete(rows)
    elif session.config.replaces_in_partition:
        state = state.delete(rows, partition)
    session.state = state.insert(row | {"partition": partition} for row in rows)


@operation(10)
def insert(session: Session, count: int = 0, partition: str = "") -> None:
    partition = partition or session.choose_partition()
    rows = [session.new_row() for _ in range(count or session.rng.choice((1, 20, session.config.row_count // 2)))]
    _reuse_keys(session, rows, partition)
    keys = session.client.insert(NAME, rows, partition_name=partition, **session.acting_as())["ids"]
    _record_insert(session, [row | {"id": key} for row, key in zip(rows, keys, strict=True)], partition)


@operation(12)
def upsert(session: Session, changed: str = "") -> None:
    """With `changed`, it is a partial update of that field."""
    state, config, partition = session.state, session.config, session.choose_partition()
    scope = partition or "_default"
    if config.keys == "unique" or (config.keys == "stable" and not partition):
        scope = ""
    stored = session.sample(newest_by_key(state.select(EVERY_ROW.matches, partition=scope)))
    if not stored:
        return
    kind = "partial" if changed else session.rng.choice(("whole", "partial", "conditional"))
    sent = [session.new_row() | {"id": row["id"]} for row in stored]
    options = {"partition_name": partition, **session.acting_as()}
    if kind != "whole":
        names = ["id", *session.rng.sample(FIELDS[1:], 2)] if kind == "partial" else ["id", "version", "text"]
        names = ["id", changed] if changed else names
        sent = [{name: row[name] for name in names} for row in sent]
        options["partial_update"] = True
    pairs = list(zip(stored, sent, strict=True))
    if kind == "conditional":
        options["write_condition"] = {"field": "version", "op": "gt"}
        pairs = [(old, new) for old, new in pairs if new["version"] > old["version"]]
    call = partial(session.client.upsert, NAME, sent, **options)
    if (kind != "whole" or config.keys == "stable") and is_refused(call, state.unloaded(scope)):
        return
    written = []
    for (old, new), key in zip(pairs, call()["ids"], strict=True):
        assert (key != old["id"]) == (config.keys == "automatic" and kind != "conditional")
        retained = old
        if kind == "whole":
            retained = {"partition": old["partition"] if config.keys == "stable" else "_default"}
        written.append(retained | new | {"id": key, "partition": partition or retained["partition"]})
    replaced_keys = {old["id"] for old, _ in pairs} - {row["id"] for row in written}
    state = replace(state, replaced_keys=state.replaced_keys | replaced_keys)
    session.state = state.delete([old for old, _ in pairs], scope).insert(written)


@operation(5)
def delete_keys(session: Session) -> None:
    partition = session.choose_partition()
    if rows := session.sample(list(session.state.rows)):
        session.client.delete(
            NAME, [row["id"] for row in rows], partition_name=partition or None, **session.acting_as()
        )
        session.state = session.state.delete(rows, partition)


def _choose_writer(session: Session) -> str:
    """Under row policies, whether a write needs the other partitions depends on whether it finds a row."""
    return "" if session.state.released else session.choose_principal()


@operation(4)
def delete_by_filter(session: Session) -> None:
    state, condition = session.state, session.choose_filter()
    principal, partition = _choose_writer(session), session.choose_partition()
    options = {"partition_name": partition or None, **session.acting_as(principal)}
    call = partial(session.client.delete, NAME, filter=condition.text, **options)
    if not is_refused(call, state.unloaded(partition)):
        call()
        for name in [partition] if partition else state.partitions:
            session.state = session.state.delete(state.select(condition.matches, principal, name), name)


@operation(8)
def update(session: Session) -> None:
    state, condition = session.state, session.choose_filter()
    principal, partition = _choose_writer(session), session.choose_partition()
    source = session.new_row() | ({"owner": principal} if principal else {})
    values = {name: source[name] for name in session.rng.sample(FIELDS[1:], 2)}
    text, matches = condition
    if session.config.repeats_keys:  # An update is refused if only some rows of a key match.
        keys = [row["id"] for row in session.sample(state.select(matches))]
        text, matches = f"id in {json.dumps(keys, ensure_ascii=False)}", lambda row: row["id"] in keys
    options = {"partition_name": partition, **session.acting_as(principal)}
    call = partial(session.deployment.client.update, NAME, text, values, **options)
    if is_refused(call, state.unloaded(partition)):
        return
    count = 0
    for name in [partition] if partition else state.partitions:
        rows = newest_by_key(state.select(matches, principal, name))
        session.state = session.state.delete(rows, name).insert(row | values for row in rows)
        count += len(rows)
    assert call() == {"matched": count, "written": count}, text


@operation(7)
def undelete(session: Session) -> None:
    if not session.readable:
        return
    time, past = session.rng.choice(session.readable)
    condition, principal = session.choose_filter(), session.choose_principal()
    call = partial(session.deployment.client.undelete, NAME, condition.text, as_of=time, **session.acting_as(principal))
    if is_refused(call, session.state.released):
        return
    count_before = len(session.state.rows)
    for partition in past.partitions:
        is_confined = session.config.replaces_in_partition
        rivals = [row for row in session.state.rows if not is_confined or row["partition"] == partition]
        present = {row["id"] for row in rivals} | session.state.replaced_keys
        rows = newest_by_key(past.select(condition.matches, principal, partition))
        session.state = session.state.insert(row for row in rows if row["id"] not in present)
    assert call()["written"] == len(session.state.rows) - count_before, condition.text
    assert call()["written"] == 0


def _can_import(session: Session) -> bool:
    return session.config.keys in ("default", "repeated") and session.config.deployment != "bucket"


def _start_import(session: Session, rows: list[Row], partition: str, **options: str) -> str:
    name = f"import/{session.rng.choice(('daily', 'nightly'))}.json"  # A name that returns has new rows.
    path = session.deployment.home / "data" / "objects" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(rows), encoding="utf-8")
    options |= {"skip_rls": "true"} if session.config.has_policies else {}
    body = {"collectionName": NAME, "partitionName": partition, "files": [[name]], "options": options}
    return session.deployment.post("/v2/vectordb/jobs/import/create", **body)["jobId"]


def _wait_for_import(session: Session, job_id: str, state: str) -> None:
    def is_reached() -> bool:
        status = session.deployment.post("/v2/vectordb/jobs/import/describe", jobId=job_id)
        assert status["state"] != "Failed", status
        return status["state"] == state

    wait_until(is_reached)


@operation(3)
def bulk_import(session: Session) -> None:
    if not _can_import(session):
        return
    rows, partition = [session.new_row() for _ in range(100)], session.choose_partition()
    _reuse_keys(session, rows, partition)
    _wait_for_import(session, _start_import(session, rows, partition), "Completed")
    _record_insert(session, rows, partition)


@operation(3)
def replacing_import(session: Session) -> None:
    config = session.config
    if config.has_automatic_keys or config.has_policies or config.deployment == "bucket":
        return
    rows, partition = [session.new_row() for _ in range(100)], session.choose_partition()
    for row, stored in zip(rows, session.sample(newest_by_key(session.state.rows)), strict=False):
        row["id"] = stored["id"]
    _wait_for_import(session, _start_import(session, rows, partition, write_mode="upsert"), "Completed")
    session.state = session.state.delete(rows).insert(row | {"partition": partition or "_default"} for row in rows)


@operation(3)
def staged_import(session: Session) -> None:
    """Until its commit, no read sees an import's rows, and only a write by key changes them."""
    if not _can_import(session):
        return
    rows, partition = [session.new_row() for _ in range(100)], session.choose_partition()
    _reuse_keys(session, rows, partition)
    job_id = _start_import(session, rows, partition, auto_commit="false")
    _wait_for_import(session, job_id, "Uncommitted")
    deleted = session.sample(rows)
    session.client.delete(NAME, [row["id"] for row in deleted], **session.acting_as())
    session.state = session.state.delete(deleted)
    for change in session.rng.sample((delete_by_filter, flush, compact, start_long_read, _restart), 3):
        change(session)
    session.mark_time()
    check_reads(session)
    session.deployment.post("/v2/vectordb/jobs/import/commit", jobId=job_id)
    _wait_for_import(session, job_id, "Completed")
    _record_insert(session, [row for row in rows if row not in deleted], partition)


# --- segments and definitions ---------------------------------------------------------------------------------------
@operation(8)
def flush(session: Session) -> None:
    session.client.flush(NAME)


@operation(3)
def compact(session: Session) -> None:
    session.client.compact(NAME)


@operation(3)
def toggle_index(session: Session) -> None:
    client, name = session.client, session.rng.choice(("number", "owner", "text", "list"))
    if name in session.state.indexed:
        client.drop_index(NAME, name)
    else:
        client.create_index(NAME, client.prepare_index_params(name, index_type="INVERTED"), sync=False)
    session.state = replace(session.state, indexed=session.state.indexed ^ {name})


@operation(2)
def toggle_field(session: Session) -> None:
    state = session.state
    session.allow_refusal("`extra` meant something else")
    if state.added:
        session.archive_history()
        session.client.drop_collection_field(NAME, field_name="extra")
        rows = tuple({name: value for name, value in row.items() if name != "extra"} for row in state.rows)
        session.state = replace(state, added={}, rows=rows)
    else:
        default = session.next_serial()
        session.client.add_collection_field(NAME, "extra", DataType.INT64, nullable=True, default_value=default)
        session.state = replace(state, added={"extra": default}).with_rows(state.rows)


@operation(1.5)
def set_wrong_ttl(session: Session) -> None:
    """A TTL hides every row, but not from a reader of an earlier time. Its removal brings them back."""
    if session.config.has_ttl_field:
        return
    state, client = session.state, session.client
    client.alter_collection_properties(NAME, {"collection.ttl.seconds": 1})
    wait_until(lambda: not client.query(NAME, "", ["count(*)"], **session.acting_as())[0]["count(*)"])
    session.state = state.with_rows(())
    session.rng.choice((flush, compact, export, restore))(session)
    check_reads(session)
    client.drop_collection_properties(NAME, ["collection.ttl.seconds"])
    session.state = state
    if session.config.purges_soon:  # Some of the rows may be gone.
        truncate(session)


@operation(2)
def toggle_alias(session: Session) -> None:
    if session.aliases:
        session.client.drop_alias(*session.aliases)
        session.aliases = ()
    else:
        session.client.create_alias(NAME, "current")
        session.aliases = ("current",)


@operation(1.5)
def rename(session: Session) -> None:
    """Another collection has the name for a while."""
    client = session.client
    client.rename_collection(NAME, "renamed")
    client.create_collection(NAME, dimension=2)
    check_export(session, session.state, "renamed")
    for time, state in map(session.rewind, session.readable[-1:]):
        check_export(session, state, "renamed", as_of=time)
    for read in tuple(session.long_reads):
        check_long_read(session, read, "renamed")
    client.drop_collection(NAME)
    client.rename_collection("renamed", NAME)


@operation(2)
def create_partition(session: Session) -> None:
    if not session.config.has_partition_key:
        name = f"part{session.next_serial()}"
        session.client.create_partition(NAME, name)
        session.state = replace(session.state, partitions=(*session.state.partitions, name))


@operation(4)
def release_partition(session: Session) -> None:
    if names := session.state.partitions[1:]:
        name = session.rng.choice(names)
        session.allow_refusal("rows of this iterator were released")
        session.client.release_partitions(NAME, [name])
        session.state = replace(session.state, released=session.state.released | {name})


@operation(7)
def load(session: Session) -> None:
    session.client.load_collection(NAME)
    session.state = replace(session.state, released=frozenset())


@operation(2)
def drop_partition(session: Session) -> None:
    state = session.state
    if state.released:
        dropped = min(state.released)
        session.archive_history()
        session.allow_refusal(f"rows of this iterator are gone, because partition {dropped} was dropped")
        session.client.drop_partition(NAME, dropped)
        partitions = tuple(name for name in state.partitions if name != dropped)
        session.state = replace(
            state.delete(state.rows, dropped), partitions=partitions, released=state.released - {dropped}
        )


@operation(2)
def rotate_partitions(session: Session) -> None:
    """Replace a partition by a new one, whose rows must be read without another load."""
    release_partition(session)
    drop_partition(session)
    create_partition(session)
    insert(session, 20, session.state.partitions[-1] if not session.config.has_partition_key else "")


@operation(3)
def search_concurrently(session: Session) -> None:
    check_concurrent_searches(session)


@operation(0.5)
def truncate(session: Session) -> None:
    session.archive_history()
    session.allow_refusal("rows of this iterator are gone, because collection .* was truncated")
    session.client.truncate_collection(NAME)
    session.state = session.state.with_rows(())
    insert(session, session.config.row_count)


@operation(5)
def start_long_read(session: Session) -> None:
    if not session.state.released:  # Otherwise a later load adds rows.
        session.long_reads.append(begin_long_read(session))


@operation(3)
def read_splits_across_change(session: Session) -> None:
    state, condition, principal = session.state, session.choose_filter(), session.choose_principal()
    caller = session.acting_as(principal)
    divide = partial(
        elanus.splits, session.client, NAME, session.rng.choice((1, 3, 8)), filter=condition.text, **caller
    )
    if is_refused(divide, state.released):
        return
    splits = divide()
    session.rng.choice((upsert, update, delete_by_filter, replacing_import, compact, _restart))(session)
    tables = (elanus.read(session.client, split, **caller).read_all() for split in splits)
    rows = [row for table in tables for row in decode_exported(table)]
    check_exported(state, rows, state.select(condition.matches, principal))


@operation(4)
def iterate_across_change(session: Session) -> None:
    """An iterator returns the rows of its start, or fails if a change takes some away."""
    state = session.state
    iterator = session.client.query_iterator(NAME, 150, output_fields=state.field_names, **session.acting_as())
    first: list[Row] = list(iterator.next())
    change = session.rng.choice((upsert, update, delete_by_filter, flush, release_partition, truncate))
    change(session)
    if change is truncate or session.state.released != state.released:
        with pytest.raises(MilvusException, match="rows of this iterator"):
            drain(iterator)
    else:
        check_rows(state, first + drain(iterator), newest_by_key(state.loaded().rows))


# --- the past -------------------------------------------------------------------------------------------------------
@operation(4)
def export(session: Session) -> None:
    check_export(session, session.state)
    if session.readable:
        time, state = session.rewind(session.rng.choice(session.readable))
        check_export(session, state, as_of=time)


@operation(1)
def snapshot(session: Session) -> None:
    name = f"snapshot{session.next_serial()}"
    session.client.create_snapshot(name, NAME)
    session.archived.append(Past(name, session.state))


@operation(3)
def restore(session: Session) -> None:
    if choices := [*session.archived, *map(session.rewind, session.readable)]:
        client, (name, state) = session.client, session.rng.choice(choices)
        job_id = client.restore_snapshot(name, target_collection_name="restored", source_collection_name=NAME)
        wait_until(lambda: "Executing" not in client.get_restore_snapshot_state(job_id).state)
        job = client.get_restore_snapshot_state(job_id)
        assert "Completed" in job.state, job.reason
        _check_restored(session, state)


@operation(0.7)
def back_up(session: Session) -> None:
    deployment, state = session.deployment, session.state
    backups = str(deployment.home / "backups")
    deployment.run_command("backup", backups, "--from", deployment.location, "--keep", "1")
    delete_keys(session)
    deployment.run_command("restore", backups, "--to", deployment.location, "--collection", f"{NAME}=restored")
    _check_restored(session, state)


def _check_restored(session: Session, state: State) -> None:
    session.client.load_collection("restored")
    check_export(session, replace(state, released=frozenset()), "restored")
    assert set(session.client.list_indexes("restored")) == state.indexed
    session.client.drop_collection("restored")


@operation(0.7)
def erase(session: Session) -> None:
    post = partial(session.deployment.post, collectionName=NAME)
    session.allow_refusal("older than what is kept")
    post("/elanus/erase")
    wait_until(lambda: post("/elanus/erase/describe")["stage"] == "done")
    for time, _ in session.readable[-1:]:
        with pytest.raises(MilvusException, match="not available"):
            elanus.read(session.client, NAME, as_of=time, **session.acting_as())
    session.readable = []


def change_extra_inputs(session: Session) -> None:
    """End a run with a function: its scores follow partial updates of each extra input, an import and a restart."""
    check_scores(session)
    for name in EXTRA_INPUTS:
        upsert(session, changed=name)
    check_scores(session)
    (bulk_import if _can_import(session) else replacing_import)(session)
    _restart(session)
    check_scores(session)


# --- restarts -------------------------------------------------------------------------------------------------------
@operation(2)
def restart(session: Session) -> None:
    session.rng.choice((compact, insert, delete_keys))(session)
    _restart(session)


@operation(2)
def kill_during_writes(session: Session) -> None:
    """Every acknowledged row is there afterwards, and the row in flight is there whole or not at all."""
    deployment = session.deployment
    if session.config.deployment == "embedded":
        return  # An embedded store's client would start a new helper.
    client, options = session.client, {"timeout": 1.0, "retry_times": 0, **session.acting_as()}
    rows = [session.new_row() for _ in range(500)]
    rows = [row for row in rows if row.get("expires") != EXPIRED]
    keys: list[object] = []

    def write() -> None:
        with suppress(MilvusException, grpc.RpcError):
            for row in rows:
                keys.extend(client.insert(NAME, [row], **options)["ids"])

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        count = session.rng.randint(1, 20)
        wait_until(lambda: len(keys) >= count or writing.done())
        deployment.kill()
    writing.result()
    assert len(keys) >= count
    deployment.stop()
    deployment.start()
    known_keys = {*keys, *(row["id"] for row in session.state.rows)}
    stored = drain(deployment.client.query_iterator(NAME, 5000, output_fields=["id"], **session.acting_as()))
    in_flight = [row["id"] for row in stored if row["id"] not in known_keys]
    assert len(in_flight) <= 1
    written = zip(rows, [*keys, *in_flight], strict=False)
    session.state = session.state.insert(row | {"id": key, "partition": "_default"} for row, key in written)


def _restart(session: Session) -> None:
    deployment = session.deployment
    deployment.stop()
    if session.config.deployment not in ("cluster", "bucket") and session.rng.random() < 0.3:
        deployment.start(read_only=True)
        check_reads(session)
        deployment.stop()
    deployment.start()
