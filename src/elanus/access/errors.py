"""Refusals of access control, with Milvus's codes and texts."""

from __future__ import annotations

from elanus.base.errors import ElanusError
from elanus.model.errors import RequestError


class WrongPasswordError(ElanusError):
    """1400: told of a user that is not there, too."""

    code = 1400

    def __init__(self, user: str) -> None:
        super().__init__(f"old password not correct for {user}: not authenticated")


class BuiltInError(ElanusError):
    """1401: it comes with the server and stays."""

    code = 1401

    def __init__(self, text: str) -> None:
        super().__init__(f"{text}: privilege not permitted")


class PrivilegeGroupNameError(ElanusError):
    """1402."""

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
