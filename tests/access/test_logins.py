"""Password checks are cached per policy, and wrong passwords do not delay other users."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import bcrypt
import pytest

from elanus.access.authorize import Authorizer
from elanus.access.errors import WrongPasswordError
from elanus.access.policy import FIRST_POLICY, Policy, User
from elanus.base.errors import OverloadedError
from elanus.base.process.memory_budget import MemoryBudget
from elanus.functions.contract import Services
from elanus.model.caller import Caller
from elanus.model.errors import NotAuthenticatedError
from elanus.model.requests import PasswordRequest
from elanus.wire.auth.authenticate import WAITING_EACH_MAX, Authenticator, credential_of
from elanus.wire.auth.authorize import AccessGate
from tests.support.role_parts import new_proxy


def rights(**passwords: str) -> Authorizer:
    hashed = {name: bcrypt.hashpw(one.encode(), bcrypt.gensalt(4)).decode() for name, one in passwords.items()}
    return Authorizer(Policy(users=tuple(User(name=name, password_hash=one) for name, one in hashed.items())))


def caller(user: str, password: str, address: str = "10.0.0.1:5") -> Caller:
    return Caller(authorization=b64encode(f"{user}:{password}".encode()).decode(), address=address)


class Checks:
    """A fake password thread pool that counts checks and blocks until `open` is set."""

    def __init__(self) -> None:
        self.count = 0
        self.open = asyncio.Event()
        self.open.set()

    async def run_aside(self, function: Callable[..., bool], *arguments: Any) -> bool:
        self.count += 1
        await self.open.wait()
        return function(*arguments)


def logins() -> tuple[Authenticator, Checks]:
    checks = Checks()
    clock = SimpleNamespace(sleep=asyncio.sleep)
    runtime: Any = SimpleNamespace(compute=checks, clock=clock, random=SimpleNamespace(token=lambda: "0" * 16))
    return Authenticator(runtime), checks


def test_password_check_is_cached_until_password_changes() -> None:
    async def main() -> None:
        made, checks = logins()
        old = rights(ada="first-one")
        ada = caller("ada", "first-one")
        assert await asyncio.gather(*(made.user_of(ada, old) for _ in range(20))) == ["ada"] * 20
        assert checks.count == 1
        for other in (rights(ada="second-one"), rights(bo="first-one")):
            with pytest.raises(NotAuthenticatedError):
                await made.user_of(ada, other)
        assert await made.user_of(caller("ada", "second-one"), rights(ada="second-one")) == "ada"

    asyncio.run(main())


def test_wrong_password_and_unknown_user_are_checked_once() -> None:
    async def main() -> None:
        made, checks = logins()
        known = rights(ada="first-one")
        for count, (user, password) in enumerate((("ada", "guess"), ("nemo", "guess")), 1):
            for _ in range(3):
                with pytest.raises(NotAuthenticatedError, match="check username and password"):
                    await made.user_of(caller(user, password), known)
            assert checks.count == count

    asyncio.run(main())


def test_flood_of_wrong_passwords_does_not_starve_other_users() -> None:
    async def main() -> None:
        made, checks = logins()
        known = rights(ada="first-one", bo="other-one")
        checks.open.clear()
        flood = [asyncio.ensure_future(made.user_of(caller("ada", f"guess {n}"), known)) for n in range(100)]
        await asyncio.sleep(0)
        refused = [one for one in flood if one.done() and isinstance(one.exception(), OverloadedError)]
        assert len(refused) == 100 - WAITING_EACH_MAX
        others = [caller("bo", "other-one"), caller("ada", "first-one", "10.0.0.2:5")]
        coming = [asyncio.ensure_future(made.user_of(one, known)) for one in others]
        checks.open.set()
        assert await asyncio.gather(*coming) == ["bo", "ada"]
        await asyncio.gather(*flood, return_exceptions=True)
        assert checks.count == WAITING_EACH_MAX + 2

    asyncio.run(main())


def test_flood_of_password_changes_delays_login_by_one_check() -> None:
    async def main() -> None:
        _, checks = logins()
        clock = SimpleNamespace(now_ms=lambda: 0, monotonic_s=lambda: 0.0)
        runtime: Any = SimpleNamespace(compute=checks, clock=clock, memory=MemoryBudget(), tasks=None)
        policy = Policy(users=(User(name="ada", password_hash=FIRST_POLICY.users[0].password_hash),))
        coordinator: Any = SimpleNamespace(
            policy=partial(asyncio.sleep, 0, policy), allocate_ids=None, allocate_keys=None
        )
        proxy = new_proxy(runtime, coordinator, {}, Services(runtime))
        checks.open.clear()
        request = PasswordRequest(user="ada", old_password="guess-1", password="secret")
        flood = [asyncio.ensure_future(proxy.update_user(request)) for _ in range(5)]
        for _ in range(9):
            await asyncio.sleep(0)
        assert checks.count == 1
        checks.open.set()
        assert {type(one) for one in await asyncio.gather(*flood, return_exceptions=True)} == {WrongPasswordError}

    asyncio.run(main())


def test_password_changed_during_check_is_rejected() -> None:
    async def main() -> None:
        made, checks = logins()
        known: Any = SimpleNamespace(now=rights(ada="first-one"))
        known.rights = lambda: known.now
        checks.open.clear()
        coming = asyncio.ensure_future(AccessGate(known, made).identify(caller("ada", "first-one")))
        await asyncio.sleep(0)
        known.now = rights(ada="second-one")
        checks.open.set()
        with pytest.raises(NotAuthenticatedError):
            await coming

    asyncio.run(main())


def test_credential_formats() -> None:
    token = b64encode("ada:her pass:wörd".encode()).decode()
    plain = "ada:her pass:wörd".encode().decode("latin-1")  # headers are decoded as Latin-1
    for sent in (token, f"Basic {token}", f"basic {token}", f"Bearer {plain}"):
        assert tuple(credential_of(sent)) == ("ada", "her pass:wörd")
    assert "pass" not in repr(credential_of(token))
    for sent, message in (("", "missing authorization in header"), ("%%%", "invalid token format")):
        with pytest.raises(NotAuthenticatedError, match=message):
            credential_of(sent)
    with pytest.raises(NotAuthenticatedError) as refused:
        credential_of("Bearer some-key")
    assert "some-key" not in refused.value.message
