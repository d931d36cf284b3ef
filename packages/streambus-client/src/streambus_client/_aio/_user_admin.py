"""The async administrator of users: its options, its methods and their docstrings."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

from streambus_client._admin.audit import read_audit, verify_audit
from streambus_client._admin.grants import alter_grants, alter_quota, revoke_certificates
from streambus_client._admin.users import alter_user, new_join_token
from streambus_client._aio._driver import AsyncClient
from streambus_client._arguments import whole_number

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from streambus_client._admin.audit import AuditCheck
    from streambus_client._admin.users import User


class AsyncUserAdmin(AsyncClient):
    """Manages users, grants and quotas, and reads the audit log."""

    async def list_users(self) -> list[User]:
        """List all users who have a password or a grant, by name.

        Raises:
            NotAllowedError: the caller is no administrator.
            BrokerUnreachableError: no broker answered in time.
        """
        return await self._run(alter_user(self._session, "list", "", None, self._deadline()))

    async def add_user(self, user: str, password: str) -> None:
        """Add a user. The password is not sent: brokers store only its SCRAM keys.

        Args:
            user: 1 to 100 of ``a-z A-Z 0-9 . _ -``.
            password: any text; ``secrets.token_urlsafe(16)`` makes a good one.

        Raises:
            BrokerError: the name is taken or invalid.
            NotAllowedError: the caller is no administrator.
            BrokerUnreachableError: no broker answered in time.
        """
        await self._run(alter_user(self._session, "add", user, password, self._deadline()))

    async def change_password(self, user: str, password: str) -> None:
        """Change a user's password; sessions that used the old one have to log in again.

        Args:
            user: the name.
            password: any text.

        Raises:
            BrokerError: there is no user of this name with a password.
            NotAllowedError: the caller is no administrator.
            BrokerUnreachableError: no broker answered in time.
        """
        await self._run(alter_user(self._session, "password", user, password, self._deadline()))

    async def new_join_token(self, brokers: Sequence[int], *, lasts_s: float = 1800) -> str:
        """Make a token with which new brokers join an encrypted cluster, each once.

        Args:
            brokers: the node ids of the new brokers.
            lasts_s: how long the token is valid, in seconds; up to a week.

        Raises:
            BrokerError: there is a broker of such a number, or the cluster has no certificates.
            NotAllowedError: the caller is no administrator.
            BrokerUnreachableError: no broker answered in time.
        """
        return await self._run(new_join_token(self._session, brokers, lasts_s, self._deadline()))

    async def remove_user(self, user: str) -> None:
        """Remove a user, with password and grants; the sessions end at once.

        Args:
            user: the name.

        Raises:
            BrokerError: there is no user of this name.
            NotAllowedError: the caller is no administrator.
            BrokerUnreachableError: no broker answered in time.
        """
        await self._run(alter_user(self._session, "remove", user, None, self._deadline()))

    async def alter_grants(
        self, user: str = "", *, add: Sequence[str] = (), remove: Sequence[str] = ()
    ) -> dict[str, tuple[str, ...]]:
        """Change the grants of a user or role atomically; return all grants, by name.

        Args:
            user: the user's name; ``role:NAME`` for a role, empty to change nothing.
            add: such as ``["write orders.*", "read group:billing"]``; see the security guide.
            remove: grants to take back, written in the same way.

        Raises:
            BrokerError: a grant is invalid, or a grant to remove does not exist. Nothing is
                changed.
            NotAllowedError: the caller is no administrator.
            BrokerUnreachableError: no broker answered in time.
        """
        return await self._run(alter_grants(self._session, user, add, remove, self._deadline()))

    async def alter_quota(
        self, holder: str = "", limits: Mapping[str, object | None] | None = None
    ) -> dict[str, dict[str, int]]:
        """Change the per-broker quota of a user, a role or the default; return all quotas.

        Args:
            holder: a user's name, ``role:NAME``, or ``*`` for all users without their own limits;
                empty to change nothing.
            limits: ``bytes_in_per_s``, ``bytes_out_per_s``, ``handler_percent`` or
                ``changes_per_min``; -1 for no limit, None takes one back.

        Raises:
            InvalidSettingError: a limit is unknown or out of range. Nothing is changed.
            NotAllowedError: the caller may not operate the cluster.
            BrokerUnreachableError: no broker answered in time.
        """
        return await self._run(alter_quota(self._session, holder, limits, self._deadline()))

    async def revoke_certificates(
        self, name: str, kind: Literal["user", "broker"] = "user"
    ) -> None:
        """Refuse every certificate that a user or a broker has by now, and end its connections.

        Certificates issued later are valid.

        Args:
            name: the user's name, or the broker's id.
            kind: whether ``name`` is a user or a broker.

        Raises:
            BrokerError: there can be no such certificate.
            NotAllowedError: the caller is no administrator.
            BrokerUnreachableError: no broker answered in time.
        """
        await self._run(revoke_certificates(self._session, name, kind, self._deadline()))

    async def audit_log(self, last: int = 100) -> list[dict[str, Any]]:
        """Return the newest audit entries of all live brokers, ordered by time.

        Args:
            last: how many entries to return.

        Raises:
            NotAllowedError: the caller has no grant ``audit``.
            BrokerError: the cluster has no certificates, and keeps no such log.
            BrokerUnreachableError: a broker did not answer in time.
        """
        count = whole_number("last", last, 1, 1_000_000)
        return await self._run(read_audit(self._session, count, self._deadline()))

    async def verify_audit(self) -> tuple[AuditCheck, ...]:
        """Read each broker's whole audit log, and verify that it is complete and unchanged.

        Raises:
            NotAllowedError: the caller has no grant ``audit``.
            BrokerError: the cluster has no certificates, and keeps no such log.
            BrokerUnreachableError: a broker did not answer in time.
        """
        return await self._run(verify_audit(self._session, self._deadline()))
