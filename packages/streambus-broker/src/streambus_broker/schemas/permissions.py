"""Authorization for schema subjects. Pure.

A permission on a topic also covers the subjects of its keys and values, ``TOPIC-key`` and
``TOPIC-value``. Producers may register the schemas, and consumers may read them. Subjects with
other names need their own grant: ``read``, ``write`` or ``manage subject:NAME``. An ACL that
denies an operation on the topic overrides such a grant.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_broker.controller.acl_checks import denying_acl, is_allowed
from streambus_broker.errors import SchemaError

if TYPE_CHECKING:
    from streambus_broker.controller.acls import Acl
    from streambus_broker.controller.schemas import Schemas
    from streambus_broker.controller.state import ClusterState
    from streambus_broker.security.principal import Principal

FORBIDDEN = 40301
_SUFFIXES = ("-key", "-value")


def topic_of(subject: str) -> str | None:
    """Return the topic of a subject named ``TOPIC-key`` or ``TOPIC-value``, if it is so named."""
    for suffix in _SUFFIXES:
        if subject.endswith(suffix):
            return subject.removesuffix(suffix) or None
    return None


class Permissions:
    """One caller's permissions in the registry.

    Args:
        state: The metadata, with grants and ACLs.
        caller: The caller; None on a broker without authentication, which allows everything.
    """

    def __init__(self, state: ClusterState, caller: Principal | None) -> None:
        self._state = state
        self._caller = caller

    def allows(self, operation: str, subject: str) -> bool:
        """Whether the caller may ``describe``, ``write`` or ``manage`` a subject."""
        state, caller, topic = self._state, self._caller, topic_of(subject)
        if topic is not None and is_allowed(state, caller, operation, "topic", topic):
            return True
        is_granted = is_allowed(state, caller, operation, "subject", subject)
        return is_granted and self._denying_acl(operation, subject) is None

    def _denying_acl(self, operation: str, subject: str) -> Acl | None:
        topic = topic_of(subject)
        return denying_acl(self._state, self._caller, operation, "topic", topic) if topic else None

    def check(self, operation: str, subject: str) -> None:
        """Authorize an operation on a subject.

        Raises:
            SchemaError: The operation is not permitted.
        """
        if not self.allows(operation, subject):
            assert self._caller is not None
            name, permission = self._caller.name, "read" if operation == "describe" else operation
            if acl := self._denying_acl(operation, subject):
                raise SchemaError(FORBIDDEN, f"{name} is denied by the ACL `{acl!s:.400}`")
            detail = (
                f"{name} may not {operation} subject {subject}:"
                f" `streambus grant {name} '{permission} subject:{subject}'`"
            )
            raise SchemaError(FORBIDDEN, detail)

    def check_cluster(self, operation: str) -> None:
        """Authorize a registry-wide operation, which needs a cluster permission.

        Raises:
            SchemaError: The operation is not permitted.
        """
        if not is_allowed(self._state, self._caller, operation, "cluster", ""):
            assert self._caller is not None
            name = self._caller.name
            permission = "monitor" if operation == "describe" else operation
            detail = (
                f"{name} may not {operation} the registry: `streambus grant {name} {permission}`"
            )
            raise SchemaError(FORBIDDEN, detail)

    def may_read(self, schemas: Schemas, schema_id: int) -> bool:
        """Whether the caller may read a schema by id, which needs access to one of its subjects."""
        if self._caller is None:
            return True
        return any(
            self.allows("describe", each) for each in schemas.subjects_by_id.get(schema_id, ())
        )
