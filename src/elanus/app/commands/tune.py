"""The implementation of `elanus tune`: samples a collection, runs `index.tuning`, and reports."""

from __future__ import annotations

import argparse
import json
import math
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
import numpy as np

from elanus.app.commands.connection import connected
from elanus.app.commands.route_session import suggesting_names
from elanus.app.commands.status_text import size
from elanus.app.commands.terminal import write_error, write_output
from elanus.app.commands.tune_plot import plot
from elanus.app.config.memory import MemorySettings
from elanus.base.errors import ElanusError
from elanus.base.runtime.core_reservation import available_cores
from elanus.exchange.client import MilvusServer
from elanus.exchange.reading import read
from elanus.index.contract import Floats
from elanus.index.declaration import FLOAT_METRICS, FLOAT_TYPES
from elanus.index.errors import IndexParameterError
from elanus.index.registry import INDEX_ROWS_MIN
from elanus.index.tuning import CANDIDATES, FLAT, Goal, Point, Sample, Trial, Tuner
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.model.types import DataType, Metric

if TYPE_CHECKING:
    from elanus.client.sync_client import ElanusClient

DEFAULT_RECALL: Final = 0.95
QUERY_COUNT: Final = 300
"""The rows that are held out as queries, and the most queries that are taken from a file."""
KEYS_PER_READ: Final = 4096


def run_tune(args: argparse.Namespace) -> None:
    """Run `elanus tune`. Raises ElanusError, after the report, if no candidate meets the goal."""
    recall = DEFAULT_RECALL if args.recall is None and args.latency is None else args.recall
    goal = Goal(recall=recall, latency_ms=args.latency, memory_bytes=_size_bytes(args.memory))
    index_types = list(dict.fromkeys(args.index.upper().split(","))) if args.index else CANDIDATES
    if unknown := set(index_types) - set(CANDIDATES):
        raise ElanusError(f"cannot try {', '.join(sorted(unknown))}; choose from {', '.join(CANDIDATES)}")
    if args.plot and not Path(args.plot).parent.is_dir():
        raise ElanusError(f"{Path(args.plot).parent}: there is no such directory")
    with suggesting_names(args), connected(args) as client:
        sample = _sample(client, args)
    trials = _trials(sample, index_types)
    best = goal.best(trials)
    if args.json:
        chosen = best and {"index_type": best[0].index_type, "params": best[0].params, **msgspec.to_builtins(best[1])}
        report = {"rows": sample.row_count, "sampled": len(sample.vectors), "trials": trials, "recommended": chosen}
        write_output(msgspec.json.format(msgspec.json.encode(report)).decode() + "\n")
    else:
        advice = (
            ()
            if best is None
            else ("", *_disk_note(sample, goal, best[0]), *_recommendation(args.collection, sample, *best))
        )
        write_output("\n".join((*_table(sample, goal, trials), *advice)) + "\n")
    if args.plot:
        try:
            Path(args.plot).write_text(plot(_heading(sample), trials, goal, best), encoding="utf-8")
        except OSError as error:
            raise ElanusError(f"{args.plot}: {error.strerror}") from error
    if best is None:
        raise ElanusError("no index meets all the limits; relax --recall, --latency or --memory")


def _size_bytes(text: str | None) -> int | None:
    try:
        return msgspec.convert({"limit": text or ""}, MemorySettings).configured_bytes()
    except msgspec.ValidationError:
        raise ElanusError(f"--memory {text}: expected a size such as 600M or 1.5G") from None


# --- the sample -----------------------------------------------------------------------------------------------------
def _sample(client: ElanusClient, args: argparse.Namespace) -> Sample:
    name = args.collection
    schema, _ = MilvusServer(client).describe(name)
    field = _field(schema, args.field)
    queries = _read_queries(args.queries, field) if args.queries else None
    present = f"{field.name} is not null" if field.nullable else ""
    row_count = int(client.query(name, present, output_fields=["count(*)"], consistency_level="Strong")[0]["count(*)"])
    metric = client.describe_index(name, client.list_indexes(name, field_name=field.name)[0])["metric_type"]
    if metric not in FLOAT_METRICS:
        raise ElanusError(f"only L2, IP and COSINE can be tuned, and {field.name} uses {metric}")
    held_out = QUERY_COUNT if queries is None else 0
    vectors = _random_vectors(client, name, schema, field, present, (args.sample + held_out) / max(row_count, 1))
    if len(vectors) < INDEX_ROWS_MIN + held_out:
        raise ElanusError(f"{len(vectors):,} vectors are too few to tune; so few are searched exactly, and fast")
    queries = vectors[:held_out] if queries is None else queries
    as_floats = msgspec.structs.replace(field, data_type=DataType.FLOAT_VECTOR, nullable=False)
    return Sample(as_floats, Metric(metric), vectors[held_out:], queries, row_count, args.limit)


def _field(schema: CollectionSchema, name: str | None) -> FieldSchema:
    dense = {one.name: one for one in schema.fields if one.data_type in FLOAT_TYPES}
    if not dense:
        raise ElanusError("the collection has no float vector field, and only those can be tuned")
    if name in dense or (name is None and len(dense) == 1):
        return dense[name or next(iter(dense))]
    raise ElanusError(f"pass --field with one of the float vector fields: {', '.join(dense)}")


def _random_vectors(
    client: ElanusClient, name: str, schema: CollectionSchema, field: FieldSchema, present: str, share: float
) -> Floats:
    """Return about this share of the vectors of the rows that pass the filter `present`, in random order."""
    key, filters = schema.primary.name, [present]
    if share < 1:
        sampled = " and ".join(filter(None, (present, f"random_sample({share:.12f})")))
        keys = [row[key] for row in client.query(name, sampled, output_fields=[key], consistency_level="Strong")]
        chunks = (keys[start : start + KEYS_PER_READ] for start in range(0, len(keys), KEYS_PER_READ))
        filters = [f"{key} in {json.dumps(chunk, ensure_ascii=False)}" for chunk in chunks]
    batches = (batch for text in filters for batch in read(client, name, filter=text, columns=[field.name]))
    parts = [np.asarray(batch[field.name].flatten(), np.float32) for batch in batches]
    vectors = np.concatenate([np.empty(0, np.float32), *parts]).reshape(-1, field.dimension)
    return np.random.default_rng(0).permutation(vectors)


def _read_queries(path: str, field: FieldSchema) -> Floats:
    try:
        queries = np.asarray(np.load(path), np.float32)
    except (OSError, ValueError, TypeError, EOFError) as error:
        raise ElanusError(f"cannot read a NumPy array from {path}: {error}") from error
    if queries.shape[1:] != (field.dimension,) or not len(queries) or not np.isfinite(queries).all():
        raise ElanusError(f"{path} must hold finite numbers of shape (n, {field.dimension}), not {queries.shape}")
    return np.random.default_rng(0).permutation(queries)[:QUERY_COUNT]


def _trials(sample: Sample, index_types: Sequence[str]) -> list[Trial]:
    tuner, trials = Tuner(sample, time.process_time, available_cores()), []
    for index_type in index_types:
        write_error(f"Trying {index_type} on {len(sample.vectors):,} rows\n")
        try:
            trials.append(tuner.trial(index_type))
        except IndexParameterError as error:
            write_error(f"{index_type} does not suit the field: {error.message}\n")
    return trials


# --- the report -----------------------------------------------------------------------------------------------------
def _heading(sample: Sample) -> str:
    rows = f"{sample.row_count:,} rows of {sample.field.dimension} dimensions"
    return f"{sample.field.name}: {rows}, {sample.metric}, recall@{sample.k}"


def _table(sample: Sample, goal: Goal, trials: Sequence[Trial]) -> list[str]:
    lines = [
        _heading(sample),
        f"Measured on {len(sample.vectors):,} rows with {len(sample.queries)} queries. Latency and memory are "
        "estimates for all rows.",
        "",
        f"{'Index':<12}{'Recall':>8}{'Latency':>12}{'Memory':>12}{'+ Vectors':>12}{'Least':>12}{'Build':>10}",
    ]
    for trial in trials:
        point = goal.point_of(trial) or trial.points[0 if goal.recall is None else -1]
        sizes = "".join(f"{size(part):>12}" for part in (trial.memory_bytes, trial.vector_bytes, trial.least_bytes))
        figures = f"{point.recall:>8.3f}{point.latency_ms:>9.2f} ms{sizes}{trial.build_s:>8.1f} s"
        lines.append(f"{trial.index_type:<12}{figures}")
    return lines


def _disk_note(sample: Sample, goal: Goal, trial: Trial) -> list[str]:
    """Return a note if the choice fits into the memory only because its vectors stay on disk."""
    if goal.memory_bytes is None or trial.memory_bytes + trial.vector_bytes <= goal.memory_bytes:
        return []
    return [
        f"The vectors ({size(sample.vector_bytes)} as float32) do not fit into {size(goal.memory_bytes)} too.",
        f"{trial.index_type} reads its candidates' vectors from disk, which the latency above leaves out.",
        "",
    ]


def _recommendation(name: str, sample: Sample, trial: Trial, point: Point) -> list[str]:
    """Return the choice with the code that applies it. A target, unlike a fixed `ef`, still holds for all rows."""
    field = sample.field.name
    target = min(0.999, math.floor(round(1000 * point.recall, 6)) / 1000)
    targeting = f"    client.alter_collection_properties({name!r}, {{'target_recall': {target}}})"
    return [
        f"Recommended: {trial.index_type}. Applying it interrupts searches until the collection is loaded again:",
        "",
        "    indexes = client.prepare_index_params()",
        f"    indexes.add_index({field!r}, {trial.index_type!r}, metric_type='{sample.metric}', params={trial.params})",
        f"    client.release_collection({name!r})",
        f"    client.drop_index({name!r}, client.list_indexes({name!r}, field_name={field!r})[0])",
        f"    client.create_index({name!r}, indexes)",
        *([] if trial.index_type == FLAT else [targeting]),
        f"    client.load_collection({name!r})",
    ]
