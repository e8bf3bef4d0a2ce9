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
    """Where an index of whole JSON documents stores the values of one path.

    The file has a section of sorted distinct values for each value type, and `spans` has the path's (start, stop) range
    in each section. The last range is in the section that lists the rows where the path has a value of no indexed type,
    such as an object.
    """

    path: Path
    spans: tuple[tuple[int, int], ...]


class ScalarTrailer(msgspec.Struct, frozen=True, omit_defaults=True):
    """The metadata at the end of a scalar index file.

    `value_type` is the data type of one value, and with `is_list` a row may have many values. `path` is their JSON
    path, if any; with `numeric_texts`, numeric strings are indexed as numbers. `gram_lengths` are the indexed n-gram
    lengths in bytes. `level_count` is the height of an R-tree. `analyzer` is the version of the analyzer that produced
    the terms.

    `is_documents` marks an index of the JSON paths below `path`, and `paths` lists those that it covers. `knows_all`
    means that no document has a path outside that list.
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
    """Return the trailer fields common to all scalar index types."""
    return ScalarTrailer(
        index_type, indexed.row_count, int(indexed.value_type), indexed.is_list, indexed.path, indexed.numeric_texts
    )


def write_scalar_index(
    arrays: Mapping[str, npt.NDArray[Any]], trailer: ScalarTrailer, indexed: IndexedValues
) -> Sequence[memoryview]:
    """Serialize the arrays, plus the non-NULL and EXISTS masks, as consecutive buffers."""
    masks = {name: mask for name, mask in ((VALID, indexed.valid), (SOLID, indexed.solid)) if mask is not None}
    return write_arrays({**arrays, **{name: pack_bits(mask) for name, mask in masks.items()}}, trailer, MAGIC)


def is_of_documents(data: memoryview) -> bool:
    """Return whether the file is a JSON document index. Raises CorruptedError if it is not a scalar index."""
    return read_trailer_as(data, ScalarTrailer, MAGIC).is_documents


class MappedFile(SectionReader):
    """A memory-mapped scalar index file. The constructor raises CorruptedError if it is invalid."""

    def __init__(self, data: memoryview, verifier: FileBlocks | None = None) -> None:
        self.data = data
        self.trailer = read_trailer_as(data, ScalarTrailer, MAGIC)
        self.value_type = DataType(self.trailer.value_type)
        super().__init__(data, self.trailer, verifier)

    def array(self, name: str) -> npt.NDArray[Any]:
        """Return the section with this name."""
        return self.read(name)

    def mask(self, name: str) -> Mask | None:
        """Unpack a bitmap section, or return None if it does not exist."""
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
