"""A protection is on, or the user is told."""

import pytest

from elanus.model.errors import BadParameterError
from elanus.model.properties import HARMLESS, REJECTED
from elanus.model.protections import PROTECTIONS, find_intended
from elanus.model.requests import DatabaseRequest
from elanus.nodes.coordinator.api import collections
from elanus.testing.client import Client
from elanus.testing.harness.standalone import World, play
from tests.backup.test_history import alter
from tests.row_security.reference import Server


@pytest.mark.parametrize("name", PROTECTIONS)
def test_typing_errors_are_near_misses(name: str) -> None:
    separators = str.maketrans("._", "_.")
    swapped = name[:-3] + name[-2] + name[-3] + name[-1]
    for key in (name.upper(), name[:-1], name + "d", swapped, name.translate(separators), f"collection.{name}"):
        assert find_intended(key) == name, key


def test_other_names_are_not() -> None:
    others = ("tls.enabled", "mmap.enabled", "history", "history.records", "primary_key.name", "owner", "")
    assert not [key for key in (*others, *PROTECTIONS, *HARMLESS, *REJECTED) if find_intended(key)]


def test_new_near_misses_are_refused_and_stored_ones_warn(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(collections, "check_spelling", lambda keys: None)
            await Client(world).create(properties={"rls.enable": "true"})
        misspelt = {"history_seconds": "60"}
        for call in (
            alter(world, misspelt),
            Client(world, "other").create(properties=misspelt),
            world.proxy.alter_database(DatabaseRequest(database="default", properties=misspelt)),
            world.proxy.create_database(DatabaseRequest(database="other", properties=misspelt)),
        ):
            with pytest.raises(BadParameterError, match=r"did you mean history\.seconds"):
                await call
        await alter(world, {"rls.enable": "true", "owner": "ada"})
        await Server(world).add_policy("own", "name == $current_principal")
        warnings = (await world.process.coordinator.status_report()).warnings
        assert {warning.kind for warning in warnings if warning.collection == "c"} == {
            "property_ineffective",
            "policies_not_enforced",
        }

    play(scenario)
