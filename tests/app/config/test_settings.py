"""Settings come from four sources in increasing priority, and errors name the invalid setting."""

from __future__ import annotations

from pathlib import Path

import pytest

from elanus.app.config import settings
from elanus.app.config.settings import Settings, SettingsError


def refusal(**sources: object) -> str:
    with pytest.raises(SettingsError) as caught:
        settings.load(**sources)  # type: ignore[arg-type]
    return caught.value.message


def test_defaults() -> None:
    assert settings.load() == Settings()


def test_priority(tmp_path: Path) -> None:
    file = tmp_path / "elanus.toml"
    file.write_text("[server]\nport = 1001\nmetrics_port = 1002\nhost = '127.0.0.2'\n[log]\npchannel_count = 9\n")
    environment = {"ELANUS_SERVER_PORT": "2001", "ELANUS_SERVER_METRICS_PORT": "2002", "PATH": "/bin"}
    loaded = settings.load(str(file), environment, {"server.port": 3001})
    assert (loaded.server.port, loaded.server.metrics_port, loaded.server.host) == (3001, 2002, "127.0.0.2")
    assert loaded.log.pchannel_count == 9


def test_synonyms_work_in_every_source(tmp_path: Path) -> None:
    config = tmp_path / "elanus.toml"
    config.write_text("[wal]\npchannel_count = 2\nage_s_max = 7.0\n[log]\neager_shards_max = 5\n")
    environment = {"ELANUS_LOG_AGE_S_MAX": "8", "ELANUS_CLUSTER_RETRY_TIMEOUT_S": "99"}
    loaded = settings.load(str(config), environment, {"storage.export_locations": "file:///exports"})
    assert (loaded.log.pchannel_count, loaded.log.age_s_max, loaded.log.eager_shards_max) == (2, 8, 5)
    assert (loaded.cluster.patience_s, loaded.storage.places) == (99, "file:///exports")
    tls = {"server.tls_ca": "ca.pem", "server.tls_certificate": "own.pem", "server.tls_key": "key.pem"}
    assert settings.load(flags=tls).server.tls_authority == "ca.pem"
    with pytest.raises(SettingsError, match=r"both wal\.bytes_max and log\.bytes_max"):
        settings.load(flags={"wal.bytes_max": 1 << 20, "log.bytes_max": 1 << 21})


def test_strings_are_parsed_as_numbers() -> None:
    loaded = settings.load(
        environment={"ELANUS_SERVER_STOP_GRACE_S": "1.5"},
        flags={"segment.flush_bytes_max": "70000"},
    )
    assert loaded.server.stop_grace_s == 1.5
    assert loaded.segment.flush_bytes_max == 70000


@pytest.mark.parametrize(
    ("sources", "words"),
    [
        ({"flags": {"server.prt": 1}}, ["server.prt", "command line", "did you mean 'server.port'"]),
        ({"flags": {"nowhere.port": 1}}, ["nowhere.port", "did you mean 'server.port'"]),
        ({"flags": {"server.port": 70000}}, ["server.port", "70000", "0 to 65535"]),
        ({"flags": {"server.port": "many"}}, ["server.port", "many", "integer"]),
        ({"environment": {"ELANUS_PORT": "1"}}, ["ELANUS_PORT", "did you mean 'server.port'"]),
        ({"environment": {"ELANUS_LOGGING_LEVEL": "loud"}}, ["logging.level", "environment", "debug"]),
        ({"flags": {"cluster.patience_s": "18", "cluster.lease_s": "15"}}, ["cluster.patience_s", "cluster.lease_s"]),
        ({"flags": {"cluster.reply_bytes_max": 2**30}}, ["cluster.reply_bytes_max"]),
        ({"flags": {"segment.flush_bytes_max": 2**31}}, ["segment.flush_bytes_max", "segment.segment_bytes_max"]),
        ({"flags": {"server.unix_path": "/" + "x" * 200}}, ["server.unix_path", "100"]),
        ({"flags": {"cluster.unix_path": "sockets/query-1"}}, ["cluster.unix_path", "begin with /"]),
        ({"flags": {"server.tls_certificate": "a.pem"}}, ["server.tls_key"]),
        ({"flags": {"server.tls_authority": "a.pem"}}, ["server.tls_authority", "server.tls_certificate"]),
        ({"flags": {"server.metrics_port": 19530}}, ["server.port", "server.metrics_port", "differ"]),
        ({"config": "/nowhere/elanus.toml"}, ["/nowhere/elanus.toml"]),
    ],
)
def test_invalid_settings_are_rejected_by_name(sources: dict[str, object], words: list[str]) -> None:
    message = refusal(**sources)
    for word in words:
        assert word in message, message


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("port = 1\n", ["port", "outside a table"]),
        ("[server]\nport = '1a'\n", ["server.port", "elanus.toml"]),
        ("[server\n", ["not TOML"]),
        ("[server]\nhostt = 'x'\n", ["server.hostt", "server.host"]),
    ],
)
def test_wrong_files_are_refused(tmp_path: Path, text: str, words: list[str]) -> None:
    file = tmp_path / "elanus.toml"
    file.write_text(text)
    message = refusal(config=str(file))
    for word in words:
        assert word in message, message


def test_every_setting_has_a_description() -> None:
    for setting in settings.describe():
        assert len(setting.description) > 20, setting.name
        assert setting.variable.startswith("ELANUS_")
        assert settings.explain(setting.name)


@pytest.mark.parametrize("service", ["ELANUS", "ELANUS_ETCD", "ELANUS_SERVER"])
def test_service_links_of_kubernetes_are_not_settings(service: str) -> None:
    links = {
        "SERVICE_HOST": "10.0.0.1",
        "SERVICE_PORT": "80",
        "SERVICE_PORT_GRPC_TLS": "80",
        "PORT": "tcp://10.0.0.1:80",
        "PORT_80_TCP": "tcp://10.0.0.1:80",
        "PORT_80_TCP_PROTO": "tcp",
        "PORT_80_TCP_PORT": "80",
        "PORT_80_TCP_ADDR": "10.0.0.1",
    }
    assert settings.load(environment={f"{service}_{name}": value for name, value in links.items()}) == Settings()
