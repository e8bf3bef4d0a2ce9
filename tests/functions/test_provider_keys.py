"""No key of a provider enters a schema, a reply or an error, and stored ones stay."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from elanus.functions.provider_keys import list_keys, list_url_keys, mask_keys, remove_keys
from elanus.functions.providers.allowlist import ProviderPolicy
from elanus.model.errors import BadParameterError, RequestError
from elanus.model.requests import ChangeFunctionRequest, CollectionRequest
from elanus.nodes.proxy.ddl import collections
from elanus.testing.harness.standalone import World, play
from tests.nodes.schema.test_prompts import creation, embedding

SECRET = "s3cret"
STORED = {"api_key": SECRET, "url": f"http://host/v1?key={SECRET}&v=1"}


@pytest.mark.parametrize(
    ("name", "value", "masked", "removed"),
    [
        ("API-Key", SECRET, "***", None),
        ("aws_secret_access_key", SECRET, "***", None),
        ("Authorization", f"Bearer {SECRET}", "***", None),
        ("url", f"http://ann:{SECRET}@host/v1", "http://***@host/v1", "http://host/v1"),
        ("Endpoint", f"ann:{SECRET}@host:80", "***@host:80", "host:80"),
        ("url", f"http://host/v1?key={SECRET}&v=1", "http://host/v1?key=***&v=1", "http://host/v1?v=1"),
        ("base_url", f"https://host?v=1&api%5Fkey={SECRET}", "https://host?v=1&api%5Fkey=***", "https://host?v=1"),
    ],
)
def test_a_key_is_masked_and_removed(name: str, value: str, masked: str, removed: str | None) -> None:
    params = {name: value, "provider": "openai"}
    assert mask_keys(params) == {name: masked, "provider": "openai"}
    assert remove_keys(params).get(name) == remove_keys(mask_keys(params)).get(name) == removed
    assert list_keys(params) == list_keys(mask_keys(params)) == [name]


def test_other_parameters_are_no_keys() -> None:
    params = {"credential": "team", "max_tokens": "9", "token_level": "word", "api_key": "", "search_prompt": "?key=a"}
    assert list_keys(params | {"url": "http://host:80/a@b?api-version=2"}) == []
    assert list_url_keys("http://host?key=a%2Bb") == ["a%2Bb", "a+b"]


@pytest.mark.parametrize("url", [f"http://ann:{SECRET}@host", f"http://host?key={SECRET}", f"ftp://h?token={SECRET}"])
def test_a_refused_endpoint_is_named_without_its_key(url: str) -> None:
    with pytest.raises(RequestError, match=r"\*\*\*") as refusal:
        ProviderPolicy().named_address(url)
    assert SECRET not in refusal.value.message


def test_stored_keys_stay_and_new_ones_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        async def alter(**params: str) -> None:
            request = ChangeFunctionRequest(collection="c", name="embed", function=embedding(**params))
            await world.proxy.change_function(request)

        def read_stored() -> dict[str, str]:
            (stored,) = world.process.leader.catalog.collections.values()
            return stored.record.schema.functions[0].params

        with pytest.raises(BadParameterError, match=r"api_key.*MILVUS_OPENAI_API_KEY.*credential") as refusal:
            await world.proxy.create_collection(creation(**STORED))
        assert SECRET not in refusal.value.message
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(collections, "keep_stored_keys", lambda function, stored: function)
            await world.proxy.create_collection(creation(**STORED))

        shown = (await world.proxy.describe_collection(CollectionRequest(collection="c"))).schema.functions[0].params
        assert (shown["api_key"], shown["url"]) == ("***", "http://host/v1?key=***&v=1")
        await world.proxy.create_collection(creation(**STORED))
        await world.proxy.create_collection(creation(**shown))
        await alter(**shown, user="ann")
        assert read_stored() == embedding(**STORED, user="ann").params

        for change in ({"url": "http://other/v1?key=***&v=1"}, {"endpoint": "http://other"}, {"api_key": "new"}):
            with pytest.raises(BadParameterError, match="takes no key"):
                await alter(**shown | change)
        copy = creation(**shown)
        with pytest.raises(BadParameterError, match="the mask"):
            await world.proxy.create_collection(replace(copy, schema=replace(copy.schema, name="copy")))
        await alter(**remove_keys(shown))
        assert SECRET not in str(read_stored())

    play(scenario)
