"""An operator can raise the limits on fields, VARCHARs and JSON values."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from elanus.app.config.milvus_settings import translate
from elanus.app.config.quotas import QuotaSettings
from elanus.app.config.settings import Settings
from elanus.base.errors import ElanusError
from elanus.model.imports import ImportState
from elanus.model.requests import AddFieldRequest, AlterPropertiesRequest
from elanus.model.schema import FieldSchema
from elanus.model.types import DataType
from elanus.testing.client import FIELDS, Client, row
from elanus.testing.harness.standalone import Options, World, play
from tests.row_security.reference import Server
from tests.timeline.test_import_commit import begin_import, wait_for

WIDE = (*FIELDS, *(FieldSchema(0, f"f{number}", DataType.INT64, nullable=True) for number in range(70)))
LONG = FieldSchema(0, "long", DataType.VARCHAR, nullable=True, type_params={"max_length": "100000"})
TEXT = "x" * 80_000


class Raised(Options, frozen=True, kw_only=True):
    def settings(self) -> Settings:
        quotas = QuotaSettings(field_count_max=75, varchar_bytes_max=200_000, json_bytes_max=200_000)
        return msgspec.structs.replace(super().settings(), quotas=quotas)


def test_a_refusal_names_the_setting() -> None:
    async def scenario(world: World) -> None:
        with pytest.raises(ElanusError, match=r"limited to 64.*quotas\.field_count_max"):
            await Client(world, fields=WIDE).create()
        with pytest.raises(ElanusError, match=r"65535.* instead: invalid parameter; .*quotas\.varchar_bytes_max"):
            await Client(world, fields=(*FIELDS, LONG)).create()
        client = Client(world)
        await client.create(dynamic=True)
        with pytest.raises(ElanusError, match=r"65536.*quotas\.json_bytes_max"):
            await client.insert([row(1, note=TEXT)])

    play(scenario)


def test_raised_limits_hold_for_every_way_in() -> None:
    async def scenario(world: World) -> None:
        client = Client(world, fields=WIDE)
        await client.create(dynamic=True)
        await world.proxy.add_field(AddFieldRequest(collection="c", field=LONG))
        await world.proxy.alter_collection(
            AlterPropertiesRequest(collection="c", field="name", properties={"max_length": "200000"})
        )
        with pytest.raises(ElanusError, match="maximum value 75"):
            await world.proxy.add_field(
                AddFieldRequest(collection="c", field=msgspec.structs.replace(LONG, name="more"))
            )
        await client.insert([row(1, name=TEXT, notes=[TEXT])])
        await wait_for(world, await begin_import(world, [row(2, name=TEXT, notes=[TEXT])]), ImportState.COMPLETED)
        await Server(world).post("/elanus/update", filter="id > 0", set={"notes[0]": 2 * TEXT})
        await client.flush()
        await client.compact(major=True)
        await world.crash()
        stored = [(values["name"], json.loads(values["$meta"])) for values in await client.rows("", ("name", "$meta"))]
        assert stored == [(TEXT, {"notes": [2 * TEXT]})] * 2
        with pytest.raises(ElanusError, match="200000"):
            await client.insert([row(3, note=3 * TEXT)])

    play(scenario, Raised())


def test_the_limits_of_a_milvus_container_apply_if_they_are_higher(tmp_path: Path) -> None:
    environment = {"MILVUSCONF": str(tmp_path), "PROXY_MAXFIELDNUM": "256", "COMMON_JSONMAXLENGTH": "100"}
    assert translate(environment) == ({"ELANUS_QUOTAS_FIELD_COUNT_MAX": "256"}, ["COMMON_JSONMAXLENGTH"])
