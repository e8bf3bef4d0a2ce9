"""Root resets a user's forgotten password, and the owner of the store resets root's."""

from pathlib import Path

import pytest

from tests.access.test_server import Serve, told
from tests.support.servers import StartRefusedError


@pytest.mark.extended
def test_forgotten_passwords_are_reset(serve: Serve, tmp_path: Path) -> None:
    def is_let_in(token: str) -> bool:
        return told(server.address, "collections/list", token)[0] == 200

    server = serve("--access")
    for name in ("ada", "bob"):
        told(server.address, "users/create", "root:Milvus", userName=name, password="forgotten")
    told(server.address, "users/grant_role", "root:Milvus", userName="bob", roleName="admin")
    for caller, user in (("ada:forgotten", "ada"), ("bob:forgotten", "ada"), ("root:Milvus", "root")):
        told(server.address, "users/update_password", caller, userName=user, newPassword="stolen")
        assert not is_let_in(f"{user}:stolen")
    told(server.address, "users/update_password", "root:Milvus", userName="ada", newPassword="remembered")
    assert (is_let_in("ada:remembered"), is_let_in("ada:forgotten")) == (True, False)
    server.stop()

    with pytest.raises(StartRefusedError, match="needs the new password"):
        serve("--access", "--reset-root-password")
    (tmp_path / "password").write_text("found-again\n")
    server = serve("--access", "--reset-root-password", "--set", f"access.root_password_file={tmp_path}/password")
    assert [is_let_in(token) for token in ("root:found-again", "root:Milvus", "ada:remembered")] == [True, False, True]
