"""Reads files of arrays as tables: NPY, NPZ, fvecs and its relatives, and HDF5.

Each array is a column, and a matrix has one vector per row. Nothing in a file can run code or refer to another file.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa

from elanus.exchange.delimited import UnreadableError
from elanus.exchange.json_tables import list_names

_VECS: Final = {".fvecs": "<f4", ".ivecs": "<i4", ".bvecs": "u1"}
_HDF5: Final = (".hdf5", ".h5")
ARRAY_EXTENSIONS: Final = (".npy", ".npz", *_VECS, *_HDF5)
_VECTOR, _ID = "vector", "id"
_BATCH_ROWS: Final = 4096
_METRICS: Final = {"euclidean": "L2", "angular": "COSINE", "cosine": "COSINE", "dot": "IP", "ip": "IP", "hamming": "L2"}
"""By the `distance` of ann-benchmarks. For vectors of zeros and ones, squared L2 is the Hamming distance."""


class _Arrays(NamedTuple):
    """A file's arrays by name, which need only `shape` and slicing; the names of its other entries; and its metric."""

    columns: Mapping[str, Any]
    others: Sequence[str] = ()
    metric: str = ""


class ArrayTable(NamedTuple):
    """A file of arrays. `metric` is the one that the file names, if any."""

    batches: Callable[[], Iterator[pa.RecordBatch]]
    row_count: int
    notes: list[str]
    metric: str


def open_arrays(path: str, first_id: int = 0) -> ArrayTable:
    """Open a file, or a directory with one NPY file per column. Raises UnreadableError if it has no matrix.

    A lone matrix gets the column `id`, which numbers its rows from `first_id`.
    """
    with _open(path) as arrays:
        shapes = {name: _table_shape(array.shape) for name, array in arrays.columns.items()}
    matrices = [shape for shape in shapes.values() if len(shape) == 2 and shape[1]]
    if not matrices:
        found = list_names([f"{name} has the shape {shape}" for name, shape in shapes.items()]) or "it has no array"
        raise UnreadableError(f"{path}: expected a matrix with one vector per row, but {found}")
    row_count = max(matrices, key=lambda shape: shape[0] * shape[1])[0]
    names = [name for name, shape in shapes.items() if len(shape) in (1, 2) and shape[0] == row_count]
    left_out = [*(name for name in shapes if name not in names), *arrays.others]
    is_numbered = len(names) == 1
    notes = [f"left out, because they are not part of the table: {list_names(left_out)}"] if left_out else []
    notes += [f"{_ID} is the row's number, counted from 0"] if is_numbered and not first_id else []

    def batches() -> Iterator[pa.RecordBatch]:
        with _open(path) as opened:
            for start in range(0, row_count, _BATCH_ROWS):
                stop = min(start + _BATCH_ROWS, row_count)
                columns = {name: _column(opened.columns[name][start:stop]) for name in names}
                if is_numbered:
                    columns = {_ID: pa.array(np.arange(start, stop) + first_id), _VECTOR: columns[names[0]]}
                yield pa.RecordBatch.from_pydict(columns)

    return ArrayTable(batches, row_count, notes, arrays.metric)


def _table_shape(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return the shape without a middle axis of length 1, which stacking batches of one vector leaves."""
    return (shape[0], shape[2]) if len(shape) == 3 and shape[1] == 1 else shape


def _column(values: Any) -> pa.Array:
    values = np.ascontiguousarray(values, values.dtype.newbyteorder("="))
    if values.ndim == 1:
        return pa.array(values)
    if values.dtype in (np.bool_, np.float16):
        values = values.astype(np.float32)
    return pa.FixedSizeListArray.from_arrays(pa.array(values.reshape(-1)), values.shape[-1])


def _open(path: str) -> AbstractContextManager[_Arrays]:
    extension = os.path.splitext(path)[1].lower()
    return _open_hdf5(path) if extension in _HDF5 else _open_numpy(path, extension)


@contextmanager
def _open_numpy(path: str, extension: str) -> Iterator[_Arrays]:
    try:
        if os.path.isdir(path):
            files = sorted(name for name in os.listdir(path) if name.lower().endswith(".npy"))
            columns = {name[:-4]: np.load(f"{path}/{name}", mmap_mode="r") for name in files}
        elif extension in _VECS:
            columns = {_VECTOR: _map_vecs(path, np.dtype(_VECS[extension]))}
        elif isinstance(loaded := np.load(path, mmap_mode="r"), np.ndarray):
            columns = {name: loaded[name] for name in loaded.dtype.names or ()} or {_VECTOR: loaded}
        else:
            with loaded:
                columns = dict(loaded)
    except ValueError as error:
        if "pickle" not in str(error) and "Python objects" not in str(error):
            raise
        raise UnreadableError(
            f"{path} holds pickled Python objects or is no NumPy file. Save vectors as np.stack(vectors), and strings "
            "with dtype=str"
        ) from None
    yield _Arrays(columns)


def _map_vecs(path: str, element: np.dtype[Any]) -> Any:
    """Map a file in which each vector follows its dimension as a 32-bit integer."""
    size, head = os.path.getsize(path), np.fromfile(path, "<i4", 1)
    dimension = int(head[0]) if len(head) else 0
    row_bytes = 4 + dimension * element.itemsize
    if dimension <= 0 or row_bytes > size:
        raise UnreadableError(f"{path} does not start with a dimension and a vector of that length")
    layout = np.dtype([("dimension", "<i4"), ("vector", element, (dimension,))])
    rows = np.memmap(path, layout, "r", shape=size // row_bytes)
    if len(wrong := np.flatnonzero(rows["dimension"] != dimension)):
        found = rows["dimension"][wrong[0]]
        raise UnreadableError(f"{path}: vector {wrong[0] + 1} has {found} numbers, and those before it {dimension}")
    if size % row_bytes:
        raise UnreadableError(f"{path} ends inside vector {len(rows) + 1}")
    return rows["vector"]


@contextmanager
def _open_hdf5(path: str) -> Iterator[_Arrays]:
    """Open the datasets at the top of the file, or only `train` if it has the layout of ann-benchmarks."""
    try:
        import h5py
    except ImportError:
        raise UnreadableError(f"{path}: HDF5 files need a package: pip install 'elanus[hdf5]'") from None
    with h5py.File(path, "r") as file:
        entries = {name: file[name] for name in file if isinstance(file.get(name, getlink=True), h5py.HardLink)}
        columns = {
            name: entry
            for name, entry in entries.items()
            if isinstance(entry, h5py.Dataset) and entry.shape and not (entry.external or entry.is_virtual)
        }
        if "train" in columns:
            columns = {"train": columns["train"]}
        distance = file.attrs.get("distance", "")
        metric = _METRICS.get(distance.decode() if isinstance(distance, bytes) else str(distance), "")
        yield _Arrays(columns, [name for name in file if name not in columns], metric)
