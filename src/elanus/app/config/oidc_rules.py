"""Parses `access.oidc_roles` and `access.oidc_required_claims`, each a table or a string of pairs."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from typing import Any, Final

import msgspec

from elanus.app.config.settings import RequiredClaims, RoleTable, SettingsError
from elanus.wire.auth.oidc import claim_text

_ROLES: Final = "access.oidc_roles"
_CLAIMS: Final = "access.oidc_required_claims"
_NAME_PART: Final = re.compile(r"(cn|ou|dc|o|c|l|st|uid)\s*=", re.IGNORECASE)
"""The start of a part of an LDAP distinguished name."""
_SECOND_PAIR: Final = re.compile(r"=[^=]*[;|\s][^=]*=")
_SEVERAL_NAMES: Final = re.compile(r"[;|\s]")


def parse_roles(setting: str | RoleTable) -> tuple[tuple[str, str], ...]:
    """Return pairs of a claim's value and a role. Raises SettingsError."""
    table = _as_table(_ROLES, setting, RoleTable)
    pairs = tuple(_split_roles(str(setting)) if table is None else _flatten(_ROLES, table))
    for _, role in pairs:
        if _SEVERAL_NAMES.search(role):
            raise SettingsError(
                f"{_ROLES}: {role!r} is not one role; repeat the value for each, as in a=reader,a=writer"
            )
    return pairs


def parse_required_claims(setting: str | RequiredClaims) -> tuple[tuple[str, str], ...]:
    """Return pairs of a claim's name and a value that it may have. Raises SettingsError."""
    table = _as_table(_CLAIMS, setting, RequiredClaims)
    if table is not None:
        return tuple(_flatten(_CLAIMS, table))
    pairs = []
    for entry in _split_entries(str(setting)):
        name, _, value = map(str.strip, entry.partition("="))
        if not name or not value or _SECOND_PAIR.search(entry):
            raise SettingsError(f"{_CLAIMS}: write {entry!r} as CLAIM=VALUE, with commas between pairs, or use a table")
        pairs.append((name, value))
    return tuple(pairs)


def _as_table(name: str, setting: Any, kind: Any) -> dict[str, Any] | None:
    """Return the table, which a variable or an option gives in JSON or inline TOML; None for a string of pairs."""
    if not isinstance(setting, str):
        return dict(setting)
    if not setting.lstrip().startswith("{"):
        return None
    with suppress(msgspec.MsgspecError):
        return dict(msgspec.json.decode(setting, type=kind))
    try:
        return dict(msgspec.convert(tomllib.loads(f"table = {setting}")["table"], kind))
    except (tomllib.TOMLDecodeError, msgspec.ValidationError) as error:
        raise SettingsError(f'{name} is not a table such as {{"name" = "value"}}: {error}') from None


def _flatten(name: str, table: dict[str, Any]) -> Iterator[tuple[str, str]]:
    for key, values in table.items():
        listed = values if isinstance(values, list) else [values]
        if not key or not listed or "" in listed:
            raise SettingsError(f"{name}: the entry {key!r} is empty")
        yield from ((key, claim_text(value)) for value in listed)


def _split_entries(text: str) -> list[str]:
    entries = [entry.strip() for entry in text.split(",") if entry.strip()]
    if text.strip() and not entries:
        raise SettingsError(f"{text!r} in a setting access.oidc_* has no entry: leave it empty, or write NAME=VALUE")
    return entries


def _split_roles(text: str) -> Iterator[tuple[str, str]]:
    entries = _split_entries(text)
    for entry, following in pairwise(entries):
        if entry.count("=") == 1 and _NAME_PART.match(entry) and _NAME_PART.match(following):
            raise SettingsError(
                f"{_ROLES}: the comma in {entry},{following} would separate two mappings. For a name with commas, "
                'use a table: {"cn=analysts,ou=groups" = "reader"}'
            )
    for entry in entries:
        group, _, role = map(str.strip, entry.rpartition("="))
        if not group or not role or (_SECOND_PAIR.search(entry) and not _NAME_PART.match(entry)):
            raise SettingsError(
                f"{_ROLES}: write {entry!r} as VALUE=ROLE, such as analysts=reader, with commas between mappings; "
                "for a value with commas, use a table"
            )
        yield group, role
