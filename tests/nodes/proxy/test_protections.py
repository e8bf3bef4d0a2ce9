"""A protection is on, or the user is told."""

import pytest

from elanus.base.telemetry.events import Events
from elanus.model.errors import BadParameterError, DeniedError
from elanus.model.properties import HARMLESS, REJECTED
from elanus.model.protections import PROTECTIONS, find_intended
from elanus.model.requests import DatabaseRequest, InsertRequest
from elanus.nodes.coordinator.api import collections, databases
from elanus.quotas.rates import Quota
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
        await alter(world, {"rls.enable": "true", "rls.enabled": "false", "owner": "ada"})
        await Server(world).add_policy("own", "name == $current_principal")
        warnings = (await world.process.coordinator.status_report()).warnings
        assert {warning.kind for warning in warnings if warning.collection == "c"} == {
            "property_ineffective",
            "policies_not_enforced",
        }

    play(scenario)


@pytest.mark.parametrize("text", ["1", "t", "T"])
def test_a_denial_in_milvus_spelling_counts_only_when_it_is_set_from_now_on(
    text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(world: World) -> None:
        await Client(world).create()
        denial = DatabaseRequest(database="default", properties={"database.force.deny.writing": text})
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(databases, "normalize_denials", dict)
            await world.proxy.alter_database(denial)
        await world.proxy.alter_database(DatabaseRequest(database="default", properties={"owner": "ada"}))
        await world.proxy.admit(Quota.INSERT, InsertRequest(collection="c"))
        (warning,) = (await world.proxy.status_report()).warnings
        assert "database.force.deny.writing" in warning.message
        await world.proxy.alter_database(denial)
        with pytest.raises(DeniedError):
            await world.proxy.admit(Quota.INSERT, InsertRequest(collection="c"))
        assert not (await world.proxy.status_report()).warnings

    play(scenario)


def test_a_protective_value_without_effect_is_in_the_status_and_the_log_of_each_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    of_database = {
        "database.force.deny.reading": "yes",
        "database.force.deny.write": "1",
        "database.diskQuota.mb": "1GB",
        "collection.insertRate.max.mb": "0",
        "collection.ttl.seconds": "60",
        "deletion_protection": "1",
    }
    of_collection = {"database.force.deny.writing": "true", "collection.queryRate.max.qps": "none"}
    harmless = {"database.force.deny.ddl": "0", "collection.searchRate.max.vps": "-1", "mmap.enabled": "true"}
    logged = []
    monkeypatch.setattr(Events, "warning", lambda _, event, **fields: logged.append(fields.get("property")))

    async def scenario(world: World) -> None:
        await world.proxy.create_database(DatabaseRequest(database="other", properties=of_database | harmless))
        await Client(world).create(load=False, properties=of_collection | harmless)
        for _ in range(2):
            warnings = (await world.proxy.status_report()).warnings
            assert [warning.message.split()[2] for warning in warnings] == [*of_database, *of_collection]
            assert sorted(filter(None, logged)) == sorted([*of_database, *of_collection])
            logged.clear()
            await world.restart()

    play(scenario)
