"""The scalar index file format: arrays followed by a descriptive trailer, laid out as in `index.file`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt
import pyarrow as pa

from elanus.base.cache_miss import FileBlocks
from elanus.index.file import Section, read_trailer_as, write_arrays
from elanus.index.scalars.contract import IndexedValues, Path
from elanus.index.scalars.extract import pack_bits, unpack_bits
from elanus.index.sections import SectionReader
from elanus.model.columns import Mask, Values
from elanus.model.types import DataType

MAGIC: Final = b"ELNSSCL1"
VALID: Final = "valid"
SOLID: Final = "solid"


class DocumentPath(msgspec.Struct, frozen=True):
    """The location of one JSON path's values in an index file that covers many paths.

    The file has one array of distinct values per value type, which all paths share. `spans[i]` is this path's (start,
    stop) range in array i. The last span refers to an array of rows instead: those whose value at the path has a type
    that is not indexed, such as an object.
    """

    path: Path
    spans: tuple[tuple[int, int], ...]


class ScalarTrailer(msgspec.Struct, frozen=True, omit_defaults=True):
    """The metadata at the end of a scalar index file.

    `value_type` is the data type of one indexed value. If `is_list`, the values are array elements.

    For a JSON field, `path` is the indexed path. If `numeric_texts`, strings such as "1.5" are indexed as numbers. If
    `is_documents`, the index covers several paths below `path`, and `paths` lists them. `knows_all` means that no
    document has any other path there.

    An n-gram index sets `gram_lengths`, in bytes. An R-tree sets `level_count`, its height. A text index sets
    `analyzer`, the version of the analyzer that produced its terms.
    """

    index_type: str
    row_count: int
    value_type: int
    is_list: bool = False
    path: Path | None = None
    numeric_texts: bool = False
    gram_lengths: tuple[int, ...] = ()
    level_count: int = 0
    analyzer: str = ""
    is_documents: bool = False
    paths: tuple[DocumentPath, ...] = ()
    knows_all: bool = False
    sections: dict[str, Section] = {}


def trailer_of(index_type: str, indexed: IndexedValues) -> ScalarTrailer:
    """Return the metadata that every type of scalar index stores at the end of its file, such as the row count."""
    return ScalarTrailer(
        index_type, indexed.row_count, int(indexed.value_type), indexed.is_list, indexed.path, indexed.numeric_texts
    )


def write_scalar_index(
    arrays: Mapping[str, npt.NDArray[Any]], trailer: ScalarTrailer, indexed: IndexedValues
) -> Sequence[memoryview]:
    """Return a scalar index file as consecutive buffers.

    The file holds `arrays`, the `trailer`, and the row masks of `indexed` that answer IS NULL and EXISTS filters.
    """
    masks = {name: mask for name, mask in ((VALID, indexed.valid), (SOLID, indexed.solid)) if mask is not None}
    return write_arrays({**arrays, **{name: pack_bits(mask) for name, mask in masks.items()}}, trailer, MAGIC)


def is_of_documents(data: memoryview) -> bool:
    """Return whether the file is a JSON document index. Raises CorruptedError if it is not a scalar index."""
    return read_trailer_as(data, ScalarTrailer, MAGIC).is_documents


class MappedFile(SectionReader):
    """A memory-mapped scalar index file. The constructor raises CorruptedError if it is invalid."""

    def __init__(self, data: memoryview, verifier: FileBlocks | None) -> None:
        self.data = data
        self.trailer = read_trailer_as(data, ScalarTrailer, MAGIC)
        self.value_type = DataType(self.trailer.value_type)
        super().__init__(data, self.trailer, verifier)

    def array(self, name: str) -> npt.NDArray[Any]:
        """Return the array that the file stores under `name`."""
        return self.read(name)

    def mask(self, name: str) -> Mask | None:
        """Return the bitmap stored under `name` as one bool per row, or None if the file has no such bitmap."""
        return unpack_bits(self.array(name), self.trailer.row_count) if self.has(name) else None

    def texts(self, name: str) -> pa.Array:
        """Return a zero-copy view of the strings stored under `name`."""
        return self.read_strings(name)

    def values(self, name: str) -> Values:
        """Return the numbers or strings stored under `name`."""
        return self.array(name) if self.has(name) else self.texts(name)


def value_arrays(name: str, values: Values) -> dict[str, npt.NDArray[Any]]:
    """Return the file sections that store `values` under `name`: one for numbers, or offsets and bytes for strings."""
    if isinstance(values, np.ndarray):
        return {name: values}
    if not len(values):
        return {f"{name}_offsets": np.zeros(1, np.int64), f"{name}_bytes": np.zeros(0, np.uint8)}
    _, offset_buffer, data_buffer = values.buffers()
    offsets = np.frombuffer(offset_buffer, np.int64, len(values) + 1, values.offset * 8)
    data = np.frombuffer(data_buffer or b"", np.uint8)[offsets[0] : offsets[-1]]
    return {f"{name}_offsets": offsets - offsets[0], f"{name}_bytes": data}
