"""The protocol versions that the parameters of a function need, since an older node would ignore them."""

from __future__ import annotations

from elanus.model import prompts
from elanus.model.schema import DYNAMIC_FIELD_NAME, EXTRA_INPUTS, CollectionSchema
from elanus.nodes.cluster.protocol_version import APPLIES_PROMPTS, DYNAMIC_INPUTS, JOINS_INPUTS, ClusterProtocol


def require_function_support(protocol: ClusterProtocol, schema: CollectionSchema) -> None:
    """Raise RequestError while a node that would ignore a parameter of the schema's functions may join the cluster."""
    if any(function.extra_input_names for function in schema.functions):
        protocol.require(JOINS_INPUTS, EXTRA_INPUTS)
    if any(function.reads_dynamic_field for function in schema.functions):
        protocol.require(DYNAMIC_INPUTS, f"{DYNAMIC_FIELD_NAME} in {EXTRA_INPUTS}")
    if any(map(prompts.are_opted_in, schema.functions)):
        protocol.require(APPLIES_PROMPTS, prompts.APPLY)
