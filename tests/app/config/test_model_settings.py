"""Model provider settings: allowed addresses, API keys, and errors that never reveal a key."""

from __future__ import annotations

from pathlib import Path

import pytest

from elanus.app.config.models import ModelSettings
from elanus.base.addresses import parse_address
from elanus.model.errors import RequestError
from tests.support.servers import LocalServer, StartRefusedError

SECRET = "sk-nobody-may-read-this"


def test_addresses_are_origins() -> None:
    settings = ModelSettings(addresses="http://127.0.0.1:8080, HTTPS://Gateway.Example.org:443/,http://[::1]:80")
    allowance = settings.allowance({})
    assert allowance.origins == {"http://127.0.0.1:8080", "https://gateway.example.org", "http://[::1]"}
    assert allowance.named_address("https://gateway.example.org/v1?x=1").url == "https://gateway.example.org/v1?x=1"
    for other in ("http://gateway.example.org", "https://gateway.example.org:8443", "https://gateway.example.org.a.b"):
        with pytest.raises(RequestError, match="may not be called"):
            allowance.named_address(other)
    with pytest.raises(ValueError, match="without a path or query"):
        ModelSettings(addresses="http://a/v1").allowance({})


@pytest.mark.parametrize(
    "text", ["", "a.b", "ftp://a", "http://", "http://a:b", "http://u:p@a", "http://a\\@b", "http://a b"]
)
def test_invalid_addresses_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        parse_address(text)


def test_keys_file_takes_precedence_over_environment(tmp_path: Path) -> None:
    file = tmp_path / "keys.toml"
    file.write_text(f'[openai]\napikey = "{SECRET}"\n[team]\napikey = "other"\n')
    allowance = ModelSettings(keys_file=str(file)).allowance(
        {"MILVUS_OPENAI_API_KEY": "x", "MILVUSAI_COHERE_API_KEY": "y"}
    )
    assert allowance.key("openai", "", {"apikey": "MILVUS_OPENAI_API_KEY"}) == {"apikey": SECRET}
    assert allowance.key("openai", "team", {"apikey": "MILVUS_OPENAI_API_KEY"}) == {"apikey": "other"}
    assert allowance.key("cohere", "", {"apikey": "MILVUS_COHERE_API_KEY"}) == {"apikey": "y"}
    assert SECRET not in repr(allowance)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (f'[openai]\nkey = "{SECRET}"', r"\[openai\] has 'key'; keys have access_key_id, apikey"),
        (f'openai = "{SECRET}"', "is not a TOML file of string tables"),
        (f'[openai]\napikey = "{SECRET}', "is not a TOML file of string tables"),
        (None, "cannot be read: No such file"),
    ],
)
def test_invalid_keys_file_error_hides_keys(tmp_path: Path, content: str | None, message: str) -> None:
    file = tmp_path / "keys.toml"
    if content is not None:
        file.write_text(content)
    with pytest.raises(ValueError, match=message) as caught:
        ModelSettings(keys_file=str(file)).allowance({})
    assert SECRET not in str(caught.value)


@pytest.mark.slow
def test_server_does_not_start_with_invalid_model_settings(tmp_path: Path) -> None:
    with pytest.raises(StartRefusedError) as caught:
        LocalServer(tmp_path / "data", "--set", "models.addresses=here").wait_ready()
    code, output = caught.value.args
    assert code == 2
    assert "a setting under models is invalid: 'here' is not a valid http or https address" in output
    assert "Traceback" not in output
