"""`elanus import` finds vectors however they were saved, reports bad ones by line, and names what it leaves out."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from elanus.exchange.errors import UnreadableError
from elanus.exchange.readers.file_readers import TextFileOptions, open_sources
from elanus.exchange.readers.table_chunks import RowFault
from elanus.exchange.schema.analyzer_choice import ANALYZERS, choose_analyzer
from elanus.exchange.schema.inference import TextColumns, propose
from elanus.exchange.schema.proposal import Proposal
from elanus.exchange.schema.proposal_notes import notes_on
from elanus.exchange.schema.survey import has_proved, survey
from elanus.exchange.tables.row_checks import fitted_batches
from tests.exchange.test_files import save

MATRIX = np.random.default_rng(0).normal(size=(6, 16)).astype(np.float32)
LISTS: list[Any] = MATRIX.tolist()


class Outcome(NamedTuple):
    proposal: Proposal
    columns: dict[str, list[Any]]
    faults: list[RowFault]
    notes: str


def outcome_of(*paths: Path) -> Outcome:
    """Run an import up to the point of writing."""
    sources = [one for group in open_sources(list(map(str, paths)), TextFileOptions()) for one in group]
    found = survey(sources, lambda _: None)
    proposal = propose("c", found, sources, (), TextColumns())
    faults: list[RowFault] = []
    rows = [row for batch in fitted_batches(sources, proposal, faults.extend) for row in batch.to_pylist()]
    assert not (faults and has_proved(found, proposal, sources)), "the rows would be written unchecked"
    columns = {name: [row[name] for row in rows] for name in rows[0]}
    return Outcome(proposal, columns, faults, "\n".join(notes_on(proposal, found, sources)))


def write(directory: Path, extension: str, column: Any, name: str = "embedding") -> Path:
    path, columns = directory / f"t.{extension}", {"id": range(len(column)), name: column}
    if extension == "csv":
        pd.DataFrame(columns).to_csv(path, index=False)
    elif extension == "parquet":
        pq.write_table(pa.table(columns), path)
    else:
        path.write_text("".join(json.dumps({"id": key, name: value}) + "\n" for key, value in enumerate(column)))
    return path


def assert_vectors(found: Outcome, name: str, expected: Any = MATRIX) -> None:
    assert (found.proposal.fields[name].type, found.proposal.fields[name].dim) == ("FLOAT_VECTOR", 16)
    np.testing.assert_allclose(found.columns[name], expected, atol=1e-6)


SPELLINGS: dict[str, Callable[[list[float]], str]] = {
    "json": json.dumps,
    "numpy str": lambda row: str(np.array(row)),
    "numpy repr": lambda row: repr(np.array(row, np.float32)),
    "numpy scalars": lambda row: str([np.float32(number) for number in row]),
    "torch": lambda row: f"tensor({row}, device='cuda:0')",
    "postgres": lambda row: "{" + ",".join(map(str, row)) + "}",
    "tuple": lambda row: str(tuple(row)),
    "r": lambda row: f"c{tuple(row)}",
    "batch of one": lambda row: json.dumps([row]),
    "quoted numbers": lambda row: str(list(map(str, row))),
    "commas": lambda row: ",".join(map(str, row)),
    "spaces": lambda row: " ".join(map(str, row)),
    "base64": lambda row: base64.b64encode(np.array(row, "<f4").tobytes()).decode(),
}


@pytest.mark.extended
@pytest.mark.parametrize("extension", ["csv", "parquet", "jsonl"])
@pytest.mark.parametrize("spelling", SPELLINGS)
def test_vectors_in_strings(tmp_path: Path, spelling: str, extension: str) -> None:
    found = outcome_of(write(tmp_path, extension, list(map(SPELLINGS[spelling], LISTS))))
    assert_vectors(found, "embedding")
    assert ("little-endian float32" in found.notes) == (spelling == "base64")


def test_vectors_in_other_arrow_types(tmp_path: Path) -> None:
    tensors = pa.FixedShapeTensorArray.from_numpy_ndarray(MATRIX)
    for column in (tensors, [row.tobytes() for row in MATRIX], [[row] for row in LISTS], MATRIX.astype(str).tolist()):
        assert_vectors(outcome_of(write(tmp_path, "parquet", column)), "embedding")


def test_one_column_per_dimension(tmp_path: Path) -> None:
    named = pd.DataFrame(MATRIX).add_prefix("emb_")
    named.to_parquet(tmp_path / "a.parquet")
    named.to_csv(tmp_path / "b.csv", sep=";", decimal=",", index=False)
    pd.DataFrame(MATRIX).to_csv(tmp_path / "c.csv")
    np.savetxt(tmp_path / "d.txt", MATRIX)
    for file, name in {"a.parquet": "emb", "b.csv": "emb", "c.csv": "vector", "d.txt": "column_1"}.items():
        assert_vectors(outcome_of(tmp_path / file), name)
    pd.DataFrame(MATRIX).add_prefix("week").to_csv(tmp_path / "e.csv", index=False)
    assert outcome_of(tmp_path / "e.csv").proposal.fields["week15"].type == "DOUBLE"


@pytest.mark.extended
@pytest.mark.parametrize("name", ["embedding", "x"])
@pytest.mark.parametrize("extension", ["csv", "parquet", "jsonl"])
@pytest.mark.parametrize(
    ("bad", "problem"),
    [
        (None, "the vector is missing"),
        ([], "expected a vector of 16 numbers, not 0"),
        ([0.5] * 15, "expected a vector of 16 numbers, not 15"),
        ([0.5] * 15 + [float("nan")], "the vector has a null, NaN or infinite number"),
        ([0.5] * 15 + [None], "the vector has a null, NaN or infinite number"),
        ([0.5] * 15 + [1e39], "the vector has a null, NaN or infinite number"),
    ],
)
def test_a_bad_vector_costs_only_its_row(tmp_path: Path, bad: Any, problem: str, extension: str, name: str) -> None:
    found = outcome_of(write(tmp_path, extension, [*LISTS[:2], bad, *LISTS[2:]], name))
    assert_vectors(found, name)
    (fault,) = found.faults
    assert (fault.line, fault.column) == (4 if extension == "csv" else 3, name)
    assert fault.problem.startswith(problem)


@pytest.mark.parametrize("extension", ["csv", "jsonl"])
def test_an_error_message_among_vectors_is_a_bad_row(tmp_path: Path, extension: str) -> None:
    found = outcome_of(write(tmp_path, extension, [*LISTS, "rate limit exceeded"]))
    assert_vectors(found, "embedding")
    assert ["not a valid FloatVector" in fault.problem for fault in found.faults] == [True]


@pytest.mark.parametrize(
    ("name", "column", "note"),
    [
        ("x", [str(np.tile(row, 96)) for row in MATRIX], "x is text, not vectors: line 2 has .* NumPy"),
        ("x", [row[: 10 + n] for n, row in enumerate(LISTS)], "x is JSON, not vectors: line 2 has 10 numbers, and"),
        ("embedding", [json.dumps({"values": row}) for row in LISTS], "embedding is JSON, not vectors: line 2"),
        ("x", ["$24.50", "$1,012.99"], r"x is text, not numbers, .*line 2 has '\$24.50'"),
        ("x", ["24,50 €", "7 €"], "x is text, not numbers"),
        ("x", ["EUR 5", "(3.00)"], "x is text, not numbers"),
        ("released", ["45366", "45258"], "45366 stays a number, but may be a date"),
        ("x", ["12%", "7.5%"], "x is text, not numbers"),
        ("x", ["12 kg", "7kg"], "x is text, not numbers"),
    ],
)
def test_columns_that_stay_text_get_a_note(tmp_path: Path, name: str, column: list[Any], note: str) -> None:
    found = outcome_of(write(tmp_path, "csv", column, name))
    assert re.search(note, found.notes), found.notes


def test_other_lists_are_not_vectors(tmp_path: Path) -> None:
    for name, column in {"members": [[1, 2], [3, 4]], "tokens": [[7] * 9] * 9 + [[7]]}.items():
        found = outcome_of(write(tmp_path, "parquet", column, name))
        assert (found.proposal.fields[name].type, found.columns[name]) == ("ARRAY", column)
        assert "not vectors" not in found.notes


def test_json_with_one_list_per_column(tmp_path: Path) -> None:
    keys, texts = [f"k{n}" for n in range(6)], [f"text {n}" for n in range(6)]
    metadata = [{"page": n, "id": n} for n in range(6)]
    chroma = {"ids": keys, "embeddings": LISTS, "documents": texts, "metadatas": metadata, "uris": None}
    found = outcome_of(save(tmp_path, json.dumps({**chroma, "included": ["documents"]}), "t.json"))
    assert_vectors(found, "embedding")
    assert [found.columns[name] for name in ("id", "document", "page", "metadata_id")] == [
        keys,
        texts,
        *[[*range(6)]] * 2,
    ]
    frame = pd.DataFrame({"id": keys, "embedding": LISTS, "more": metadata})
    with_model = json.dumps({**frame.to_dict("list"), "model": "m"})
    for text in (frame.to_json(), frame.to_json(orient="split", index=False), with_model):
        found = outcome_of(save(tmp_path, text, "t.json"))
        assert_vectors(found, "embedding")
        assert (found.columns["id"], list(map(json.loads, found.columns["more"]))) == (keys, metadata)
    assert "not part of the table: model" in found.notes
    with pytest.raises(UnreadableError, match="ids has 5, documents has 6"):
        outcome_of(save(tmp_path, json.dumps({**chroma, "ids": keys[1:]}), "t.json"))


def fvecs(matrix: Any) -> bytes:
    return bytes(np.hstack([np.full((len(matrix), 1), matrix.shape[1], "<i4").view("<f4"), matrix]).tobytes())


def test_array_files(tmp_path: Path) -> None:
    import h5py

    np.save(tmp_path / "a.npy", np.asfortranarray(MATRIX.astype(">f8")))
    np.savez_compressed(tmp_path / "b.npz", MATRIX)
    save(tmp_path, fvecs(MATRIX), "c.fvecs")
    with h5py.File(tmp_path / "d.hdf5", "w") as file:
        file.update(train=MATRIX, test=MATRIX, neighbors=np.zeros((6, 100), np.int32))
        file.attrs["distance"] = "euclidean"
    for name in ("a.npy", "b.npz", "c.fvecs", "d.hdf5"):
        found = outcome_of(tmp_path / name)
        assert_vectors(found, "vector")
        assert (found.proposal.key[0], found.columns["id"]) == ("id", [*range(6)])
    assert found.proposal.fields["vector"].metric == "L2" and "neighbors, test" in found.notes
    assert outcome_of(tmp_path / "a.npy", tmp_path / "c.fvecs").columns["id"] == [*range(12)]
    np.savez(tmp_path / "e.npz", key=list("abcdef"), embeddings=MATRIX, mean=MATRIX.mean(0))
    found = outcome_of(tmp_path / "e.npz")
    assert_vectors(found, "embeddings")
    assert found.columns["key"] == list("abcdef") and "not part of the table: mean" in found.notes


def test_unusable_array_files_name_the_cause(tmp_path: Path) -> None:
    import h5py

    np.save(tmp_path / "objects.npy", np.array([[1.0], [1.0, 2.0]], object))
    np.save(tmp_path / "flat.npy", MATRIX[0])
    save(tmp_path, fvecs(MATRIX)[:-4], "cut.fvecs")
    save(tmp_path, fvecs(MATRIX) + fvecs(MATRIX[:, :8]), "mixed.fvecs")
    save(tmp_path, b"\x80\x04", "frame.pkl")
    with h5py.File(tmp_path / "other.h5", "w") as file:
        file["train"] = MATRIX
    with h5py.File(tmp_path / "link.h5", "w") as file:  # An upload must not read the server's files.
        file["train"] = h5py.ExternalLink(str(tmp_path / "other.h5"), "train")
        file.create_dataset("raw", (2, 2), "f4", external=[(str(tmp_path / "cut.fvecs"), 0, 16)])
    for name, message in {
        "objects.npy": "pickled Python objects",
        "flat.npy": r"the shape \(16,\)",
        "cut.fvecs": "ends inside vector 6",
        "mixed.fvecs": "vector 7 has 8 numbers",
        "frame.pkl": ".pkl files are not supported",
        "link.h5": "it has no array",
    }.items():
        with pytest.raises(UnreadableError, match=message):
            outcome_of(tmp_path / name)


def test_a_directory_of_shards(tmp_path: Path) -> None:
    for year, rows in {9: slice(0, 4), 10: slice(4, 6)}.items():
        (tmp_path / f"year={year}").mkdir()
        pq.write_table(pa.table({"id": range(6)[rows], "emb": LISTS[rows]}), tmp_path / f"year={year}/part-0.parquet")
    for name in ("_SUCCESS", "README.md", "dataset_info.json"):
        save(tmp_path, "{}", name)
    found = outcome_of(tmp_path)
    assert_vectors(found, "emb")
    assert found.columns["year"] == [9] * 4 + [10] * 2
    assert "not .parquet files: README.md, dataset_info.json" in found.notes


def test_a_directory_of_npy_files_holds_shards_or_columns(tmp_path: Path) -> None:
    shards, columns = tmp_path / "shards", tmp_path / "columns"
    shards.mkdir()
    columns.mkdir()
    with pytest.raises(UnreadableError, match="has no file that ends in"):
        outcome_of(shards)
    np.save(shards / "part2.npy", MATRIX[:2])
    np.save(shards / "part10.npy", MATRIX[2:])
    np.save(columns / "id.npy", np.arange(6))
    np.save(columns / "vector.npy", MATRIX)
    for directory in (shards, columns):
        assert_vectors(found := outcome_of(directory), "vector")
        assert found.columns["id"] == [*range(6)]


@pytest.mark.parametrize(
    ("text", "analyzer"),
    [
        ("Sharks attack", "english"),
        ("一条鲨鱼袭击了海滨小镇 in 1975", "chinese"),
        ("Ein Hai greift die kleine Stadt an", "german"),
        ("Un requin attaque une ville et les baigneurs", "french"),
        ("Акула нападает на город", "russian"),
        ("Ένας καρχαρίας επιτίθεται", "standard"),
    ],
)
def test_the_analyzer_suits_the_text(text: str, analyzer: str) -> None:
    assert choose_analyzer([text]) == analyzer and analyzer in ANALYZERS


@pytest.mark.parametrize(("column", "has_text"), [([1, 2], False), (["kite", "owl"], True)])
def test_a_table_without_vectors_is_told_of_words_only_if_it_has_text(
    tmp_path: Path, column: list[Any], has_text: bool
) -> None:
    notes = outcome_of(write(tmp_path, "csv", column, "value")).notes
    assert "placeholder" in notes
    assert ("--words" in notes) is has_text
