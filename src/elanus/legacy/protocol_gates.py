"""Released calls that asked for protocol versions which every supported release has."""

from __future__ import annotations

from elanus.base.runtime.interfaces import Runtime
from elanus.functions.contract import Services
from elanus.model.requests import InsertRequest
from elanus.model.schema import CollectionSchema, FieldSchema
from elanus.nodes.coordinator.api import row_policies
from elanus.nodes.protocols.contracts import Coordinator
from elanus.nodes.proxy.cache import CollectionCache
from elanus.nodes.proxy.collection_info import CollectionEntry
from elanus.nodes.proxy.ddl.collections import CollectionDdl
from elanus.nodes.proxy.ddl.file_resources import FileResources
from elanus.nodes.proxy.shard_router import ShardRouter
from elanus.nodes.proxy.write_ids import WriteIdSource
from elanus.nodes.proxy.writes import supplied_values
from elanus.nodes.proxy.writes.flush import Flusher
from elanus.rows.rules import RowRules
from elanus.text.fields import is_analyzed
from elanus.text.options import components
from elanus.text.parameters import decode_parameters

WRITE_IDS = STAGES_OUTPUTS = ENFORCES_ROW_POLICIES = 2
LOADS_CUSTOM_MODELS = 3
KEEPS_COMBINING_MARKS = RECORDS_POOLING = 4
EXTENDS_TEXT_LENGTH = RECORDS_PLUGIN_REVISION = KEEPS_SUPPLIED_VALUES = LISTS_LAKES = MERGES_WAL_OBJECTS = 5

is_enabled = property(lambda _: True)


def supports(self: ShardRouter, version: int) -> bool:
    """Return whether every node knows what this protocol version has added."""
    return self.protocol is None or self.protocol.active >= version


def require_row_security(leader: object) -> None:
    """Do nothing: every node enforces row policies."""


def uses_unicode_analyzer(field: FieldSchema) -> bool:
    """Return whether the field's parameters, which must be valid JSON, name the analyzer `unicode` at any depth."""
    if not is_analyzed(field):
        return False
    is_multi = "multi_analyzer_params" in field.type_params
    parameters = decode_parameters(field.type_params.get("multi_analyzer_params" if is_multi else "analyzer_params"))
    return any(component.kind == "analyzer unicode" for component in components(parameters, is_multi=is_multi))


def with_protection(leader: object, schema: CollectionSchema, properties: dict[str, str]) -> CollectionSchema:
    return row_policies.with_protection(schema, properties)


def relax_rules(routes: object, entry: CollectionEntry, request: InsertRequest) -> RowRules:
    return supplied_values.relax_rules(entry, request)


def init_write_ids(self: WriteIdSource, runtime: Runtime, protocol: object) -> None:
    WriteIdSource.__init__(self, runtime)


def init_collection_ddl(
    self: CollectionDdl,
    coordinator: Coordinator,
    cache: CollectionCache,
    services: Services,
    flusher: Flusher,
    files: FileResources,
    protocol: object = None,
) -> None:
    CollectionDdl.__init__(self, coordinator, cache, services, flusher, files)
