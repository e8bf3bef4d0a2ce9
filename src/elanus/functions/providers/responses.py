"""Validates model responses and converts them to arrays before they reach a field or a ranking."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from elanus.model.columns import NUMPY_DTYPES
from elanus.model.errors import RequestError
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType

type Vectors = npt.NDArray[Any]
type Scores = npt.NDArray[np.float32]

_FLOATS: Final = msgspec.json.Decoder(list[float])
_BYTES: Final = msgspec.json.Decoder(list[Annotated[int, msgspec.Meta(ge=-128, le=127)]])


def as_vectors(rows: Sequence[msgspec.Raw], count: int, field: FieldSchema) -> Vectors:
    """Decode JSON lists into vectors of the field, one at a time, because decoding holds the GIL.

    Raises RequestError for a wrong dimension and ValueError for any other invalid response.
    """
    if len(rows) != count:
        raise ValueError(f"{len(rows)} vectors for {count} texts")
    decoder = _BYTES if field.data_type is DataType.INT8_VECTOR else _FLOATS
    vectors = np.empty((count, field.dimension), NUMPY_DTYPES[field.data_type])
    with np.errstate(over="ignore"):
        for position, row in enumerate(rows):
            values = decoder.decode(row)
            _check_dimension(len(values), field)
            vectors[position] = values
    return _finite(vectors)


def validate_vectors(vectors: Vectors, field: FieldSchema) -> Vectors:
    """Validate a local model's vectors for the field. Raises RequestError or ValueError."""
    if vectors.ndim != 2:
        raise ValueError(f"an array of {vectors.ndim} dimensions, not a vector for each text")
    _check_dimension(vectors.shape[1], field)
    actual = DataType.INT8_VECTOR if vectors.dtype == np.int8 else DataType.FLOAT_VECTOR
    if actual is not field.data_type:
        raise RequestError(
            f"embedding model output and field type mismatch, model output is {actual.label}, "
            f"field type is {field.data_type.label}"
        )
    return _finite(vectors)


def as_scores(judged: Sequence[tuple[int, float]], count: int) -> Scores:
    """Return the scores in text order. Raises ValueError if one is missing, out of range or not finite."""
    scores = np.full(count, np.nan, np.float32)
    for position, score in judged:
        if not 0 <= position < count:
            raise ValueError(f"a score for text {position} of {count}")
        scores[position] = score
    return _finite(scores)


def validate_scores(scores: Scores) -> Scores:
    """Validate a local model's scores. Raises ValueError."""
    return _finite(scores.astype(np.float32).reshape(len(scores)))


def _check_dimension(actual: int, field: FieldSchema) -> None:
    if actual != field.dimension:
        raise RequestError(
            f"the required embedding dim is [{field.dimension}], "
            f"but the embedding obtained from the model is [{actual}]"
        )


def _finite(values: Vectors) -> Vectors:
    if not np.isfinite(values).all():
        raise ValueError("a number is missing or not finite")
    return values
