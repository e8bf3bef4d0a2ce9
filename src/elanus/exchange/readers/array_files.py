"""Reads files of arrays as tables: NPY, NPZ, fvecs and its relatives, and HDF5.

Each array is a column, and a matrix has one vector per row. Nothing in a file can run code or refer to another file.
"""

from __future__ import annotations

import math
import os
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

import numpy as np
import pyarrow as pa

from elanus.exchange.errors import UnreadableError
from elanus.exchange.notes import Advice, Note, Option, warning
from elanus.exchange.readers.json_tables import list_names

_VECS: Final = {".fvecs": "<f4", ".ivecs": "<i4", ".bvecs": "u1"}
_HDF5: Final = (".hdf5", ".h5")
ARRAY_EXTENSIONS: Final = (".npy", ".npz", *_VECS, *_HDF5)
_VECTOR, _ID = "vector", "id"
_BATCH_ROWS: Final = 4096
_METRICS: Final = {
    "euclidean": "L2",
    "angular": "COSINE",
    "cosine": "COSINE",
    "dot": "IP",
    "ip": "IP",
    "l2": "L2",
    "hamming": "L2",
}
"""By the `distance` of ann-benchmarks. For vectors of zeros and ones, squared L2 is the Hamming distance."""


class _Arrays(NamedTuple):
    """A file's arrays by name, which need only `shape`, `dtype` and slicing; its other entries; and its distance."""

    columns: Mapping[str, Any]
    others: Sequence[str] = ()
    distance: str = ""


class ArrayTable(NamedTuple):
    """A file of arrays. `metric` is the one that the file names, and `number_column` numbers its rows, if any."""

    batches: Callable[[], Iterator[pa.RecordBatch]]
    row_count: int
    notes: list[str]
    metric: str
    number_column: str


def open_arrays(path: str, first_id: int = 0) -> ArrayTable:
    """Open a file, or a directory with one NPY file per column. Raises UnreadableError if it has no matrix.

    A lone matrix gets the column `id`, which numbers its rows from `first_id`.
    """
    with _open(path) as arrays:
        shapes = {name: _table_shape(array.shape) for name, array in arrays.columns.items()}
        untyped = {name for name, array in arrays.columns.items() if array.dtype.kind in "cV"}  # complex, compound
        shapes = {name: shape for name, shape in shapes.items() if name not in untyped}
    matrices = [shape for shape in shapes.values() if len(shape) == 2 and shape[1]]
    if not matrices:
        found = list_names([f"{name} has the shape {shape}" for name, shape in shapes.items()]) or "it has no array"
        raise UnreadableError(f"{path}: expected a matrix with one vector per row, but {found}")
    row_count = max(matrices, key=lambda shape: shape[0] * shape[1])[0]
    names = [name for name, shape in shapes.items() if len(shape) in (1, 2) and shape[0] == row_count]
    left_out = [*(name for name in shapes if name not in names), *arrays.others]
    is_numbered = len(names) == 1
    notes: list[str] = (
        [warning(f"left out, because they are not part of the table: {list_names(left_out)}")] if left_out else []
    )
    notes += [warning(f"left out, because no field type holds them: {list_names(sorted(untyped))}")] if untyped else []
    notes += [f"{_ID} is the row's number, counted from 0"] if is_numbered and not first_id else []
    metric = _METRICS.get(arrays.distance.lower(), "")
    if arrays.distance and not metric:
        notes.append(
            Note(
                f"its distance {arrays.distance} is no metric of float vectors",
                Advice("; ", Option("metric"), " chooses one"),
                " (default: COSINE)",
            )
        )

    def batches() -> Iterator[pa.RecordBatch]:
        with _open(path) as opened:
            for start in range(0, row_count, _BATCH_ROWS):
                stop = min(start + _BATCH_ROWS, row_count)
                columns = {name: _column(opened.columns[name][start:stop]) for name in names}
                if is_numbered:
                    columns = {_ID: pa.array(np.arange(start, stop) + first_id), _VECTOR: columns[names[0]]}
                yield pa.RecordBatch.from_pydict(columns)

    return ArrayTable(batches, row_count, notes, metric, _ID if is_numbered else "")


def _table_shape(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return the shape without a middle axis of length 1, which stacking batches of one vector leaves."""
    return (shape[0], shape[2]) if len(shape) == 3 and shape[1] == 1 else shape


def _column(values: Any) -> pa.Array:
    values = np.ascontiguousarray(values, values.dtype.newbyteorder("="))
    if values.dtype.kind == "S":
        values = values.astype(object)  # Arrow would end each value at its first zero byte.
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
    if os.path.isdir(path):
        files = [file for file in sorted(Path(path).glob("[!.]*")) if file.suffix.lower() == ".npy"]
        yield _Arrays({file.stem: _map_npy(file) for file in files})
    elif extension in _VECS:
        yield _Arrays({_VECTOR: _map_vecs(path, np.dtype(_VECS[extension]))})
    elif np.fromfile(path, np.uint8, 2).tobytes() == b"PK":
        with ExitStack() as stack:
            yield _open_npz(path, stack)
    else:
        array = _map_npy(Path(path))
        yield _Arrays({name: array[name] for name in array.dtype.names or ()} or {_VECTOR: array})


def _pickle_error(path: str | Path) -> UnreadableError:
    return UnreadableError(
        f"{path} holds pickled Python objects or is no NumPy file. Save vectors as np.stack(vectors), and strings "
        "with dtype=str"
    )


def _map_npy(path: Path) -> Any:
    try:
        array = np.load(path, mmap_mode="r")
    except ValueError as error:
        if "pickle" not in str(error) and "Python objects" not in str(error):
            raise
        raise _pickle_error(path) from None
    if unread_bytes := path.stat().st_size - array.offset - array.nbytes:
        raise UnreadableError(
            f"{path} has {unread_bytes:,} more bytes after its first array, as repeated np.save leaves them; save "
            "np.concatenate(arrays), or each array in a file of its own"
        )
    return array


def npy_shape(path: Path) -> tuple[int, ...]:
    """Return the shape of the array in an NPY file. Raises UnreadableError."""
    return tuple(_map_npy(path).shape)


def _open_npz(path: str, stack: ExitStack) -> _Arrays:
    archive = stack.enter_context(zipfile.ZipFile(path))
    names = archive.namelist()
    if min((member.header_offset for member in archive.infolist()), default=0) or len(set(names)) < len(names):
        raise UnreadableError(f"{path} was appended to, which hides its earlier arrays; save it with one np.savez")
    columns = {
        name[:-4]: _ZippedArray(stack.enter_context(archive.open(name))) for name in names if name.endswith(".npy")
    }
    if any(array.dtype.hasobject for array in columns.values()):
        raise _pickle_error(path)
    return _Arrays(columns, [name for name in names if not name.endswith(".npy")])


class _ZippedArray:
    """An array of an NPZ file that is decompressed as its rows are read. NumPy would load it whole."""

    def __init__(self, file: IO[bytes]) -> None:
        npy: Any = np.lib.format
        read_header = npy.read_array_header_1_0 if npy.read_magic(file) == (1, 0) else npy.read_array_header_2_0
        self.shape, self._is_column_major, self.dtype = read_header(file)
        self._file = file
        self._data_offset = file.tell()
        self._whole: Any = None

    def __getitem__(self, rows: slice) -> Any:
        if self._is_column_major:  # Each row is spread over the whole file.
            if self._whole is None:
                self._whole = np.frombuffer(self._file.read(), self.dtype).reshape(self.shape, order="F")
            return self._whole[rows]
        row_count, row_bytes = rows.stop - rows.start, math.prod(self.shape[1:]) * self.dtype.itemsize
        self._file.seek(self._data_offset + rows.start * row_bytes)
        return np.frombuffer(self._file.read(row_count * row_bytes), self.dtype).reshape(row_count, *self.shape[1:])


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
    """Open the datasets of one group, or only `train` if it has the layout of ann-benchmarks."""
    try:
        import h5py
    except ImportError:
        raise UnreadableError(f"{path}: HDF5 files need a package: pip install 'elanus[hdf5]'") from None
    with h5py.File(path, "r") as file:
        names: list[str] = []
        file.visit_links(names.append)  # It follows no soft or external link.
        entries = {name: file[name] for name in names if isinstance(file.get(name, getlink=True), h5py.HardLink)}
        if any("pandas_type" in entry.attrs for entry in entries.values()):
            raise UnreadableError(f"{path} has pandas's own layout; convert it with pd.read_hdf(…).to_parquet(…)")
        columns = {
            name: entry
            for name, entry in entries.items()
            if isinstance(entry, h5py.Dataset) and entry.shape and not (entry.external or entry.is_virtual)
        }
        if "train" in columns:
            columns = {"train": columns["train"]}
        group = _table_group(columns)
        columns = {name: entry for name, entry in columns.items() if name.rpartition("/")[0] == group}
        others = [name for name in names if name not in columns and not isinstance(entries.get(name), h5py.Group)]
        distance = file.attrs.get("distance", "")
        distance = distance.decode() if isinstance(distance, bytes) else str(distance)
        yield _Arrays({name.rpartition("/")[2]: entry for name, entry in columns.items()}, others, distance)


def _table_group(datasets: Mapping[str, Any]) -> str:
    """Return the group that holds the table: the top ("") if it has a matrix, or else that of the largest matrix."""
    matrices = [name for name, dataset in datasets.items() if len(_table_shape(dataset.shape)) == 2]
    chosen = max(matrices, key=lambda name: ("/" not in name, datasets[name].size), default="")
    return chosen.rpartition("/")[0]
