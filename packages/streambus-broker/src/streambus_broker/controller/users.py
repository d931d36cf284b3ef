"""The users that log in with a password. Pure.

Rules:

- The metadata holds a password's SCRAM keys, never the password.
- Each SCRAM mechanism has its own credential. The one that was set last checks plaintext passwords.
- An unknown name gets fake keys, the same at every broker and on every attempt. So a login does not
  reveal which users exist.
- A removed user loses the grants and the ACLs that allow, too. Another user of that name begins
  with nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.acls import WILDCARD
from streambus_broker.controller.changes import Changes
from streambus_broker.controller.commands import SetPassword
from streambus_broker.errors import RefusedError
from streambus_broker.security.principal import is_name
from streambus_protocol import ErrorCode, NamedTuple
from streambus_protocol.sasl import (
    ITERATIONS_MAX,
    ITERATIONS_MIN,
    PLAIN,
    PLUS,
    SALT_BYTES_MAX,
    SCRAM_SHA_256,
    SCRAM_SHA_512,
    ScramKeys,
    false_keys,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from streambus_broker.controller.commands import AlterCredentials, RemoveUser
    from streambus_broker.controller.state import ClusterState

_KEY_BYTES = {SCRAM_SHA_256: 32, SCRAM_SHA_512: 64}
_SALT_BYTES_MIN = 8


class Users(NamedTuple):
    """Everybody with a password.

    Attributes:
        secret: Random bytes from which the fake keys of unknown users are derived.
        passwords: The SCRAM keys of each password, by user and mechanism.
    """

    secret: bytes = b""
    passwords: Mapping[str, Mapping[str, ScramKeys]] = {}

    def keys(self, mechanism: str, user: str) -> ScramKeys:
        """The keys against which a login is checked; fake ones for an unknown user."""
        found = self.passwords.get(user, {}).get(mechanism)
        return found or false_keys(mechanism, self.secret, user)

    def mechanism_of(self, user: str) -> str:
        """The SCRAM mechanism whose keys check a user's plaintext password."""
        return next(iter(self.passwords.get(user, ())), SCRAM_SHA_256)

    def session_keys(self, mechanism: str, user: str) -> Mapping[str, ScramKeys] | None:
        """Return the credentials on which a session depends; None for a user without any.

        A password login depends on the credential that checked it. A token login depends on all,
        so that it ends when the user is removed.
        """
        known = self.passwords.get(user)
        used = self.mechanism_of(user) if mechanism == PLAIN else mechanism.removesuffix(PLUS)
        return {used: known[used]} if known and used in known else known

    def still_has(self, user: str, keys: Mapping[str, ScramKeys]) -> bool:
        """Tell whether none of these credentials of a user was changed or deleted."""
        return keys.items() <= self.passwords.get(user, {}).items()

    def row(self) -> list[object]:
        """The stored form, as a list for msgpack."""
        return [self.secret, self.passwords]

    @classmethod
    def from_row(cls, row: list[object]) -> Users:
        """Read the output of `row`."""
        secret, passwords = row[:2]
        assert isinstance(secret, bytes)
        assert isinstance(passwords, dict)
        return cls(
            secret,
            {
                user: {mechanism: ScramKeys._make(keys) for mechanism, keys in each.items()}
                for user, each in passwords.items()
            },
        )


def set_password(state: ClusterState, command: SetPassword) -> Changes:
    """Add a user, or give one another password.

    Raises:
        RefusedError: The name is invalid, taken or unknown; or the keys are not valid SCRAM keys.
    """
    user, known = command.user, state.users.passwords
    if not is_name(user):
        detail = f"{user!r:.300} is no name of a user: use 1 to 100 of a-z A-Z 0-9 . _ -"
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
    if command.is_new and user in known:
        detail = f"user {user} exists; `streambus user password {user}` changes the password"
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
    if not command.is_new and user not in known:
        raise _unknown(user)
    keys = {each[0]: ScramKeys._make(each[1:]) for each in command.keys}
    if (command.is_new and not keys) or not all(
        _is_usable(mechanism, each) for mechanism, each in keys.items()
    ):
        detail = "these are no keys of a password for SCRAM-SHA-256 or SCRAM-SHA-512"
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
    secret = state.users.secret or command.secret
    passwords = {**known, user: keys}
    if not keys:
        del passwords[user]
    return Changes(users=Users(secret, passwords))


def alter_credentials(state: ClusterState, command: AlterCredentials) -> Changes:
    """Change some credentials of a user; raises as `as_set_password` and `set_password`."""
    return set_password(state, as_set_password(state.users, command))


def as_set_password(users: Users, command: AlterCredentials) -> SetPassword:
    """Merge a change with a user's current credentials; the new ones come first.

    Raises:
        RefusedError: The command only deletes, and one of its credentials does not exist.
    """
    current = users.passwords.get(command.user, {})
    missing = [each for each in command.deleted if each not in current]
    if missing and not command.keys:
        detail = f"{command.user:.300} has no password for {missing[0]}"
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
    changed = {*command.deleted, *(each[0] for each in command.keys)}
    kept = tuple((name, *keys) for name, keys in current.items() if name not in changed)
    return SetPassword(command.user, not current, (*command.keys, *kept), command.secret)


def remove(state: ClusterState, command: RemoveUser) -> Changes:
    """Remove a user with password, grants and the ACLs that allow.

    Raises:
        RefusedError: No user has this name.
    """
    user = command.user
    passwords, grants = dict(state.users.passwords), dict(state.grants)
    acls = state.acls if user == WILDCARD else state.acls.without_allowed(user)
    if passwords.pop(user, None) is None and user not in grants and acls == state.acls:
        raise _unknown(user)
    grants.pop(user, None)
    return Changes(users=Users(state.users.secret, passwords), grants=grants, acls=acls)


def _unknown(user: str) -> RefusedError:
    detail = f"there is no user {user!r:.300}; see `streambus user list`"
    return RefusedError(ErrorCode.INVALID_REQUEST, detail)


def _is_usable(mechanism: str, keys: ScramKeys) -> bool:
    size = _KEY_BYTES.get(mechanism)
    return (
        len(keys.stored_key) == len(keys.server_key) == size
        and _SALT_BYTES_MIN <= len(keys.salt) <= SALT_BYTES_MAX
        and ITERATIONS_MIN <= keys.iterations <= ITERATIONS_MAX
    )
