"""The REST routes that Elanus adds to Milvus's, under `/elanus/`. They follow the conventions of version 2."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from elanus.wire.console.paths import CONSOLE_PATHS
from elanus.wire.rest.api_keys import API_KEY_PATHS
from elanus.wire.rest.erasure import ERASURE_PATHS
from elanus.wire.rest.explain import EXPLAIN_PATHS
from elanus.wire.rest.history import HISTORY_PATHS
from elanus.wire.rest.jobs import JOB_PATHS
from elanus.wire.rest.leases import LEASE_PATHS
from elanus.wire.rest.monitoring import MONITORING
from elanus.wire.rest.route import Route
from elanus.wire.rest.row_edits import ROW_EDIT_PATHS
from elanus.wire.rest.row_policies import ROW_POLICY_PATHS

ELANUS_PREFIX: Final = "/elanus/"
ELANUS_PATHS: Final[Mapping[str, Route]] = {
    **MONITORING,
    **EXPLAIN_PATHS,
    **HISTORY_PATHS,
    **ROW_EDIT_PATHS,
    **ERASURE_PATHS,
    **JOB_PATHS,
    **LEASE_PATHS,
    **ROW_POLICY_PATHS,
    **API_KEY_PATHS,
    **CONSOLE_PATHS,
}
