"""Access control errors, with Milvus's codes and messages."""

from __future__ import annotations

from elanus.base.errors import ElanusError
from elanus.model.errors import RequestError


class WrongPasswordError(ElanusError):
    """The old password is wrong or the user does not exist."""

    code = 1400

    def __init__(self, user: str) -> None:
        super().__init__(f"old password not correct for {user}: not authenticated")


class BuiltInError(ElanusError):
    """A built-in user or role cannot be dropped."""

    code = 1401

    def __init__(self, text: str) -> None:
        super().__init__(f"{text}: privilege not permitted")


class PrivilegeGroupNameError(ElanusError):
    """The privilege group name is invalid."""

    code = 1402

    def __init__(self, name: str, fault: str) -> None:
        super().__init__(f"{name}: invalid privilege group name[privilegeGroup={fault}]")


class RoleNotFoundError(RequestError):
    """1100: the role does not exist."""

    def __init__(self) -> None:
        super().__init__("not found the role, maybe the role isn't existed or internal system error")


class UserNotFoundError(RequestError):
    """1100: the user does not exist."""

    def __init__(self) -> None:
        super().__init__("not found the user, maybe the user isn't existed or internal system error")
