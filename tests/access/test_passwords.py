"""Validation of passwords and user names."""

from __future__ import annotations

import pytest

from elanus.access.passwords import check_password, check_user_name, hash_password, is_hash, matches
from elanus.access.policy import FIRST_POLICY
from elanus.model.errors import BadParameterError


def test_hash_matches_only_its_password() -> None:
    retained = hash_password("büro-1", bytes(range(240, 256)))
    assert matches("büro-1", retained)
    assert not any(matches(other, retained) for other in ("buro-1", "", "büro-1\0", "büro-1" * 20))
    assert not matches("", "")


def test_hash_formats_accepted_from_backups() -> None:
    retained = hash_password("secret", bytes(16))
    assert is_hash(retained)
    for head in ("$2a$04$", "$2b$04$", "$2y$04$"):
        for last in "./Oeuz9":
            for rest in "./9z":
                odd = f"{head}{rest * 21}{last}{rest * 31}"
                assert is_hash(odd) == (last in ".Oeu")
                assert not (is_hash(odd) and matches("secret", odd))
    assert not any(
        map(is_hash, ("", "secret", retained[:-1], f"{retained}.", retained.replace("$10$", "$31$"), f"{retained}\n"))
    )


def test_root_starts_with_milvus_default_password() -> None:
    assert matches("Milvus", FIRST_POLICY.users[0].password_hash)


def test_passwords_have_between_6_and_72_bytes() -> None:
    for good in ("123456", "é" * 36):
        check_password(good)
    with pytest.raises(BadParameterError, match=r"invalid password length: invalid parameter\[4 out of range 6"):
        check_password("p@ss")
    with pytest.raises(BadParameterError):
        check_password("é" * 37)


@pytest.mark.parametrize("name", ["", "0", "n@me", "h h", "_x", "a" * 33, "é", "a\n"])
def test_invalid_user_names_are_rejected(name: str) -> None:
    with pytest.raises(BadParameterError, match="invalid parameter"):
        check_user_name(name)


def test_valid_user_names_are_accepted() -> None:
    for name in ("a", "Ada-1_x.y", "a" * 32):
        check_user_name(name)
