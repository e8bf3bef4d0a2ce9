"""The text embedding function: computes a vector for each text with the model that its parameters select."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from elanus.functions.contract import FieldFunction, Services
from elanus.functions.joined_text import JoinedText
from elanus.functions.parameters import Parameters
from elanus.functions.providers.models import PROBE_TEXT, Embedder, embedding_provider, requested_dimension
from elanus.model import prompts
from elanus.model.columns import NUMPY_DTYPES, Column, put_rows
from elanus.model.errors import RequestError
from elanus.model.schema import CollectionSchema, FieldSchema, FunctionSchema
from elanus.model.types import DataType


class TextEmbedding:
    """The text embedding function type."""

    def check(self, function: FunctionSchema, inputs: Sequence[FieldSchema], outputs: Sequence[FieldSchema]) -> None:
        """Require one text input, one dense vector output and a known provider."""
        if len(outputs) != 1 or outputs[0].data_type not in (DataType.FLOAT_VECTOR, DataType.INT8_VECTOR):
            raise RequestError("TextEmbedding function output field must be a FloatVector or Int8Vector field")
        if len(inputs) != 1 or inputs[0].data_type not in (DataType.VARCHAR, DataType.TEXT):
            raise RequestError("TextEmbedding function input field must be a VARCHAR/TEXT field")
        if inputs[0].nullable:
            raise RequestError(
                f"function input field cannot be nullable: function {function.name}, field {inputs[0].name}"
            )
        embedding_provider(function.params)
        requested_dimension(function.params, outputs[0])
        Parameters(function.params).truth(prompts.APPLY)

    def make(self, function: FunctionSchema, schema: CollectionSchema, services: Services) -> FieldFunction:
        names = {field.name: field for field in schema.fields}
        *extra_inputs, text = (names[name] for name in function.source_names)
        return EmbeddedText(function, text, names[function.output_field_names[0]], services, extra_inputs)


class EmbeddedText:
    """A text embedding function, which fills the field `vector` from the `extra_inputs` and the field `text`.

    The model is resolved on first use, so an unusable model does not affect clients that supply their own vectors.
    """

    def __init__(
        self,
        function: FunctionSchema,
        text: FieldSchema,
        vector: FieldSchema,
        services: Services,
        extra_inputs: Sequence[FieldSchema],
    ) -> None:
        self._params = function.params
        self._vector = vector
        self._models = services.models
        self._joined = JoinedText((*extra_inputs, text), services)
        self.input_ids = self._joined.field_ids
        self.output_ids = (vector.field_id,)

    @cached_property
    def _embedder(self) -> Embedder:
        return self._models.embedder(self._params, self._vector)

    async def try_out(self) -> None:
        """Call the model once, which also checks its dimension."""
        await self._embedder.embed(pa.array([PROBE_TEXT], pa.large_string()))

    async def outputs(self, inputs: Mapping[int, Column]) -> Mapping[int, Column]:
        texts = (await self._joined.read(inputs)).values
        _refuse_empty(texts, "input data", "row")
        return {self.output_ids[0]: Column(await self._embedder.embed(texts))}

    async def outputs_or_nulls(self, inputs: Mapping[int, Column]) -> Column:
        """Return the output column, with a null for each text that is empty or that the provider refuses."""
        texts = (await self._joined.read(inputs)).values
        rows = np.flatnonzero(np.asarray(pc.binary_length(texts)))
        nulls = Column(
            np.zeros((len(texts), self._vector.dimension), NUMPY_DTYPES[self._vector.data_type]),
            np.zeros(len(texts), np.bool_),
        )
        return put_rows(nulls, rows, await self._embedder.embed_accepted(texts.take(rows))) if len(rows) else nulls

    async def queries(self, texts: Sequence[str], params: Mapping[str, str]) -> np.ndarray:
        column = pa.array(texts, pa.large_string())
        _refuse_empty(column, "queries", "query")
        return await self._embedder.embed_queries(column)


def _refuse_empty(texts: pa.Array, where: str, item: str) -> None:
    position = pc.index(pc.binary_length(texts), 0).as_py()
    if position >= 0:
        raise RequestError(
            f"there is an empty string in the {where}, TextEmbedding function does not support empty text "
            f"({item} {position})"
        )
