"""Resolves the S3 endpoint and credentials as AWS's tools do: the environment first, then the profile in ~/.aws.

obstore reads only the environment, and its endpoint handling varies by version. So the endpoint is always resolved
here, and the region and keys when only a profile has them. Web identities and container or instance roles are left to
obstore. An explicitly selected profile that needs more than static keys (an assumed role, SSO, a credential process) is
rejected, with the command that exports it as variables.
"""

from __future__ import annotations

import configparser
import os
from collections.abc import Mapping
from typing import Final

from elanus.app.config.settings import SettingsError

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


def s3_options(environment: Mapping[str, str], config: str = "", credentials: str = "") -> dict[str, str]:
    """Return obstore's options, given the text of both files. Raises SettingsError."""
    profile, services = _profile(environment, config, credentials)
    region = environment.get("AWS_REGION") or environment.get("AWS_DEFAULT_REGION") or profile.get("region", "")
    options = {"endpoint": _endpoint(environment, profile, services, region), "region": region}
    if not any(environment.get(name) for name in _OWN_IDENTITY):
        options |= _identity(environment, profile)
    return {name: value for name, value in options.items() if value}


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
    return {name: profile[key] for name, key in _KEYS.items() if key in profile}
