"""Translates the configuration of a Milvus container, for `elanus milvus run standalone`.

Milvus reads `milvus.yaml`, `user.yaml` and the environment, each overriding the previous. It ignores case, dots and
underscores in names, so common.security.tlsMode is also COMMON_SECURITY_TLSMODE.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import yaml

from elanus.app.config.settings import ROOT_PASSWORD_VARIABLE, SettingsError
from elanus.base.parse_int import parse_int64
from elanus.model.schema_limits import DEFAULT_LIMITS, HIGHEST_LIMITS

CONFIG_DIRECTORY: Final = "/milvus/configs"
_SECTIONS: Final = re.compile(
    r"(milvus|common|etcd|minio|mq|pulsar|kafka|rocksmq|natsmq|woodpecker|proxy|log|grpc|tls|internaltls|trace|gpu|hook"
    r"|(root|query|data|index|mix)_?coord|(query|data|index|streaming)_?node|streaming|local_?storage|metastore|tikv"
    r"|quota_?and_?limits|auto_?index|knowhere|function|credential|msg_?channel|metrics|deploy)[._]",
    re.IGNORECASE,
)
_AUTHORIZATION: Final = "commonsecurityauthorizationenabled"
_ROOT_PASSWORD: Final = "commonsecuritydefaultrootpassword"
_TRANSLATED: Final = {
    "proxyport": "ELANUS_SERVER_PORT",
    "metricsport": "ELANUS_SERVER_METRICS_PORT",
    _ROOT_PASSWORD: ROOT_PASSWORD_VARIABLE,
}
_LIMITS: Final = {
    "proxymaxfieldnum": "field_count_max",
    "proxymaxvarcharlength": "varchar_bytes_max",
    "commonjsonmaxlength": "json_bytes_max",
}
"""They are translated if they raise the limit."""
_SECURITY_ADVICE: Final = {
    "commonsecuritytlsmode": "set ELANUS_SERVER_TLS_CERTIFICATE and ELANUS_SERVER_TLS_KEY, and for mutual TLS also "
    "ELANUS_SERVER_TLS_AUTHORITY",
    "commonsecuritysuperusers": "grant these users the role admin",
    "commonsecurity": "see the security guide",
    "proxysopath": "use API keys or OIDC instead of a hook",
    "proxyaccesslogenable": "use the audit log",
}
"""By the start of a normalized name."""
_GROUP_DEFINITION: Final = re.compile(r"commonsecurityrbac.*privileges")
"""These have no effect without the switch beside them."""
_TRUE: Final = ("true", "t", "1")
_OFF: Final = ("", "false", "f", "0")
_DEFAULTS: Final = {"commonsecurityenablepublicprivilege": _TRUE, "commonsecurityexprauthmode": ("rootonly", *_OFF)}
"""The settings that concern security and whose default in Milvus is not off."""


class MilvusSettings(NamedTuple):
    """The equivalent variables of Elanus, and the names of the settings that have none."""

    variables: dict[str, str]
    unused: list[str]


def translate(environment: Mapping[str, str]) -> MilvusSettings:
    """Read Milvus's settings. Raises SettingsError if one that concerns security cannot be honoured."""
    directory = environment.get("MILVUSCONF", CONFIG_DIRECTORY)
    overrides = _read_file(Path(directory, "user.yaml"))
    overrides += [(name, value) for name, value in environment.items() if _is_setting(name)]
    pairs = [*_read_file(Path(directory, "milvus.yaml")), *overrides]
    latest = {_normalize(name): (name, value) for name, value in pairs}
    if latest.get(_ROOT_PASSWORD, ("", ""))[1] == "Milvus":
        del latest[_ROOT_PASSWORD]  # It is only the default, and must not count as root's chosen password.
    translated = MilvusSettings({}, [])
    for key, (name, value) in latest.items():
        if key == _AUTHORIZATION:
            if value.lower() in _TRUE:
                translated.variables["ELANUS_ACCESS_ENABLED"] = "true"
            elif value.lower() not in _OFF:
                raise SettingsError(f"{name} must be true or false")
            elif value and (name, value) in overrides:  # In milvus.yaml, it is only the default.
                translated.variables["ELANUS_ACCESS_MAY_BE_OFF"] = "true"
        elif key in _TRANSLATED and not value.startswith("tcp://"):  # Kubernetes sets such a variable per service.
            translated.variables[_TRANSLATED[key]] = environment.get(_TRANSLATED[key], value)
        elif key in _LIMITS and (limit := parse_int64(value) or 0) > getattr(DEFAULT_LIMITS, _LIMITS[key]):
            variable, highest = f"ELANUS_QUOTAS_{_LIMITS[key].upper()}", getattr(HIGHEST_LIMITS, _LIMITS[key])
            translated.variables[variable] = environment.get(variable, str(min(limit, highest)))
        else:
            _check_harmless(key, name, value)
            translated.unused.append(name)
    return translated


def _normalize(name: str) -> str:
    return re.sub(r"[._/]", "", name.lower()).removeprefix("milvusconf").removeprefix("milvus")


def _is_setting(name: str) -> bool:
    return bool(_SECTIONS.match(name)) or _normalize(name).startswith(tuple(_SECURITY_ADVICE))


def _check_harmless(key: str, name: str, value: str) -> None:
    if value.lower() in _DEFAULTS.get(key, _OFF) or _GROUP_DEFINITION.fullmatch(key):
        return
    for prefix, advice in _SECURITY_ADVICE.items():
        if key.startswith(prefix):
            raise SettingsError(f"{name} concerns security, and Elanus does not use it: remove it, and {advice}")


def _read_file(path: Path) -> list[tuple[str, str]]:
    try:
        tree = yaml.load(path.read_bytes(), yaml.BaseLoader)  # Every value stays a string.
    except FileNotFoundError:
        return []
    except (OSError, yaml.YAMLError) as error:
        raise SettingsError(f"cannot read {path}, which may hold security settings: {type(error).__name__}") from error
    return list(_flatten(tree or {}, ()))


def _flatten(tree: object, path: tuple[str, ...]) -> Iterator[tuple[str, str]]:
    if isinstance(tree, dict):
        for name, value in tree.items():
            yield from _flatten(value, (*path, name))
    else:
        yield ".".join(path), str(tree or "")
