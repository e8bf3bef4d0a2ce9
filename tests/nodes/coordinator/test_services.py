"""The coordinator binds its calls to services by name, which the type checker cannot follow."""

import inspect
from typing import Any, cast

from elanus.nodes.coordinator.coordinator import Coordinator
from elanus.nodes.protocols import contracts
from elanus.nodes.protocols.codec import methods


def test_every_call_has_the_signature_of_the_contract() -> None:
    coordinator = Coordinator(cast("Any", None))
    for name in methods(contracts.Coordinator):
        declared = inspect.signature(getattr(contracts.Coordinator, name))
        without_self = declared.replace(parameters=list(declared.parameters.values())[1:])
        assert inspect.signature(getattr(coordinator, name)) == without_self, name
