"""Handlers of the commands that change users, grants and ACLs. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.config.features import Feature
from streambus_broker.controller.acls import CLUSTER, WILDCARD, Acl, Acls
from streambus_broker.controller.grants import (
    Grant,
    apply_grant_changes,
    check_grantee,
    check_user_name,
)
from streambus_broker.controller.state import MetadataDelta
from streambus_broker.controller.users import Users, as_set_password
from streambus_broker.errors import RefusedError
from streambus_protocol import ErrorCode
from streambus_protocol.sasl import (
    ITERATIONS_MAX,
    ITERATIONS_MIN,
    SALT_BYTES_MAX,
    SCRAM_SHA_256,
    SCRAM_SHA_512,
    ScramKeys,
)

if TYPE_CHECKING:
    from streambus_broker.controller.commands import (
        AlterAcls,
        AlterCredentials,
        AlterGrants,
        RemoveUser,
        SetPassword,
    )
    from streambus_broker.controller.state import ClusterState

_KEY_BYTES = {SCRAM_SHA_256: 32, SCRAM_SHA_512: 64}
_FORMER_SALT_BYTES_MIN = 8


def alter_grants(state: ClusterState, command: AlterGrants) -> MetadataDelta:
    """Atomically add and remove grants of a user or a role.

    Raises:
        RefusedError: The name is invalid, or a grant to remove or a role to add does not exist.
    """
    check_grantee(command.user, state.cluster.level)
    return MetadataDelta(
        grants=apply_grant_changes(state.grants, command.user, command.add, command.remove)
    )


def alter_acls(state: ClusterState, command: AlterAcls) -> MetadataDelta:
    """Apply all changes of a request at once. Removing a missing ACL or grant changes nothing."""
    acls = set(state.acls).difference(map(Acl._make, command.remove))
    added, topic_wide = list(map(Acl._make, command.add)), set(state.acls.topic_wide)
    acls.update(added)
    if state.cluster.level >= Feature.TOPIC_WIDE_ACLS.level:
        topic_wide.update(acl for acl in added if acl.resource_type == CLUSTER)
    grants = state.grants
    for holder, *fields in command.remove_grants:
        if Grant(*fields) in grants.get(holder, ()):
            grants = apply_grant_changes(grants, holder, (), (tuple(fields),))
    return MetadataDelta(grants=grants, acls=Acls(acls, topic_wide))


def set_password(state: ClusterState, command: SetPassword) -> MetadataDelta:
    """Add a user, or change a user's password.

    Raises:
        RefusedError: The name is invalid, taken or unknown; or the keys are not valid SCRAM keys.
    """
    user, known = command.user, state.users.passwords
    check_user_name(user, state.cluster.level)
    if command.is_new and user in known:
        detail = f"user {user} exists; `streambus user password {user}` changes the password"
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
    if not command.is_new and user not in known:
        raise _unknown_user_error(user)
    keys = {each[0]: ScramKeys._make(each[1:]) for each in command.keys}
    if (command.is_new and not keys) or not all(
        _is_usable(mechanism, each) for mechanism, each in keys.items()
    ):
        detail = "these are not valid credentials for SCRAM-SHA-256 or SCRAM-SHA-512"
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
    shortest = 1 if state.cluster.level >= Feature.SHORT_SALTS.level else _FORMER_SALT_BYTES_MIN
    if not all(shortest <= len(each.salt) <= SALT_BYTES_MAX for each in keys.values()):
        detail = f"these are not valid credentials: a salt has {shortest} to {SALT_BYTES_MAX} bytes"
        raise RefusedError(ErrorCode.INVALID_REQUEST, detail)
    secret = state.users.secret or command.secret
    passwords = {**known, user: keys}
    if not keys:
        del passwords[user]
    return MetadataDelta(users=Users(secret, passwords))


def alter_credentials(state: ClusterState, command: AlterCredentials) -> MetadataDelta:
    """Set or delete a user's SCRAM credentials for individual mechanisms.

    The errors are those of `as_set_password` and `set_password`.
    """
    return set_password(state, as_set_password(state.users, command))


def remove_user(state: ClusterState, command: RemoveUser) -> MetadataDelta:
    """Remove a user's password, grants and ALLOW ACLs.

    Raises:
        RefusedError: No user has this name.
    """
    user = command.user
    passwords, grants = dict(state.users.passwords), dict(state.grants)
    acls = state.acls if user == WILDCARD else state.acls.without_allowed(user)
    if passwords.pop(user, None) is None and user not in grants and acls == state.acls:
        raise _unknown_user_error(user)
    grants.pop(user, None)
    return MetadataDelta(users=Users(state.users.secret, passwords), grants=grants, acls=acls)


def _unknown_user_error(user: str) -> RefusedError:
    detail = f"there is no user {user!r:.300}; see `streambus user list`"
    return RefusedError(ErrorCode.INVALID_REQUEST, detail)


def _is_usable(mechanism: str, keys: ScramKeys) -> bool:
    size = _KEY_BYTES.get(mechanism)
    return (
        len(keys.stored_key) == len(keys.server_key) == size
        and ITERATIONS_MIN <= keys.iterations <= ITERATIONS_MAX
    )
