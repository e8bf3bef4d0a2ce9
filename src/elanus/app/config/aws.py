"""Resolves the S3 endpoint and credentials as AWS's tools do: the environment first, then the profile in ~/.aws.

obstore reads only the environment. So the endpoint is always resolved here, and the region and keys when only a profile
has them. Web identities and container or instance roles are left to obstore. An explicitly selected profile that needs
more than static keys (an assumed role, SSO, a credential process) is rejected, with the command that exports it as
variables.
"""

from __future__ import annotations

import configparser
import os
from collections.abc import Mapping
from typing import Final

from elanus.app.config.settings import SettingsError
from elanus.base.addresses import is_http_url

ENDPOINT_VARIABLES: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
"""The first two are AWS's, the last one is obstore's."""
_OWN_IDENTITY: Final = ("AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_SKIP_SIGNATURE")
"""If one of these is set, the credentials come from the environment and not from a profile."""
_KEYS: Final = {
    "access_key_id": "aws_access_key_id",
    "secret_access_key": "aws_secret_access_key",
    "session_token": "aws_session_token",
}
"""Maps obstore's option names to a profile's keys."""
_NOT_SERVED: Final = ("role_arn", "sso_session", "sso_start_url", "credential_process", "login_session")

Section = Mapping[str, str]


def profile_files(environment: Mapping[str, str]) -> tuple[str, str]:
    """Return the paths of the config file and the credentials file."""
    config = environment.get("AWS_CONFIG_FILE") or "~/.aws/config"
    credentials = environment.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials"
    return os.path.expanduser(config), os.path.expanduser(credentials)


def s3_options(environment: Mapping[str, str], config: str, credentials: str) -> dict[str, str]:
    """Return obstore's options, given the text of both files. Raises SettingsError."""
    profile, services = _profile(environment, config, credentials)
    region = environment.get("AWS_REGION") or environment.get("AWS_DEFAULT_REGION") or profile.get("region", "")
    options = {"endpoint": _endpoint(environment, profile, services, region), "region": region}
    source = next((name for name in ENDPOINT_VARIABLES if environment.get(name)), "endpoint_url in the AWS profile")
    check_endpoint(source, options["endpoint"])
    check_key("AWS_REGION", region)
    if " " in region and not options["endpoint"]:
        raise SettingsError(f"AWS_REGION = {region!r} is not a region, such as eu-west-1")
    for name in _KEYS.values():
        check_key(name.upper(), environment.get(name.upper(), ""))
    if not any(environment.get(name) for name in _OWN_IDENTITY):
        options |= _identity(environment, profile)
    return {name: value for name, value in options.items() if value}


def read_keys(environment: Mapping[str, str], config: str, credentials: str) -> dict[str, str]:
    """Return obstore's options with the profile's keys, or none if there is no whole pair, as during a rewrite."""
    try:
        options = s3_options(environment, config, credentials)
    except SettingsError:
        return {}
    has_pair = "access_key_id" in options and "secret_access_key" in options
    return {name: options[name] for name in _KEYS if name in options} if has_pair else {}


def find_ca_bundle(environment: Mapping[str, str], config: str, credentials: str) -> str:
    """Return the path of the file with further certificate authorities, or an empty string."""
    profile, _ = _profile(environment, config, credentials)
    return os.path.expanduser(environment.get("AWS_CA_BUNDLE") or profile.get("ca_bundle", ""))


def check_endpoint(source: str, url: str) -> None:
    """Raise SettingsError if a URL is set and malformed. The message leaves it out, since it may have a password."""
    if url and not is_http_url(url):
        raise SettingsError(f"{source} is not a URL: write it as https://HOST[:PORT] or http://HOST[:PORT]")


def check_key(source: str, value: str) -> None:
    """Raise SettingsError if a value cannot be part of a signed request."""
    if not value.isprintable() or value != value.strip():
        raise SettingsError(f"{source} has a line end, a control character or a space at its ends: remove it")


def _profile(environment: Mapping[str, str], config: str, credentials: str) -> tuple[Section, Section]:
    """Return the profile, merged from both files with the credentials file winning, and its services section."""
    settings, secrets = _parse(config), _parse(credentials)
    requested = _selected_profile(environment)
    name = requested or "default"
    sections = [(settings, f"profile {name}"), (secrets, name)]
    if name == "default":
        sections.insert(0, (settings, name))
    found = [parser[section] for parser, section in sections if section in parser]
    if requested and not found:
        raise SettingsError(f"AWS_PROFILE names {requested!r}, and neither ~/.aws/config nor ~/.aws/credentials has it")
    profile = {key: value for section in found for key, value in section.items()}
    services = f"services {profile.get('services', '')}"
    return profile, dict(settings.items(services)) if settings.has_section(services) else {}


def _selected_profile(environment: Mapping[str, str]) -> str:
    """Return the profile that the environment selects, or an empty string for the default."""
    return environment.get("AWS_PROFILE") or environment.get("AWS_DEFAULT_PROFILE") or ""


def _parse(text: str) -> configparser.RawConfigParser:
    parser = configparser.RawConfigParser(default_section="", strict=False)
    try:
        parser.read_string(text)
    except configparser.Error as error:
        raise SettingsError(f"a file of AWS profiles cannot be read: {str(error).replace(chr(10), ' ')}") from None
    return parser


def _endpoint(environment: Mapping[str, str], profile: Section, services: Section, region: str) -> str:
    """Return the endpoint URL, or an empty string for AWS's default."""
    named = next((environment[name] for name in ENDPOINT_VARIABLES if environment.get(name)), "")
    ignored = environment.get("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS") or profile.get("ignore_configured_endpoint_urls")
    if (ignored or "").lower() == "true":
        # Spell out the default, since obstore would otherwise use the variable.
        return f"https://s3.{region or 'us-east-1'}.amazonaws.com" if named else ""
    nested = (line.partition("=") for line in services.get("s3", "").splitlines())
    of_s3 = next((value.strip() for name, _, value in nested if name.strip() == "endpoint_url"), "")
    return named or of_s3 or profile.get("endpoint_url", "")


def _identity(environment: Mapping[str, str], profile: Section) -> dict[str, str]:
    """Return the profile's static keys. A default profile without any leaves authentication to obstore."""
    wants = next((name for name in _NOT_SERVED if name in profile), "")
    if wants and not _selected_profile(environment):
        return {}
    if wants:
        raise SettingsError(
            f"the AWS profile in use signs in by {wants}, which is not supported; use the variables from "
            "`aws configure export-credentials --format env` instead"
        )
    for key in _KEYS.values():
        check_key(f"{key} in the AWS profile", profile.get(key, ""))
    return {name: profile[key] for name, key in _KEYS.items() if key in profile}
