"""The async administrator of links: its options, its methods and their docstrings."""

from __future__ import annotations

from typing import TYPE_CHECKING

from streambus_client._admin.links import (
    alter_link,
    link_status,
    list_links,
    promote_link,
    wait_for_link,
)
from streambus_client._aio._driver import AsyncClient

if TYPE_CHECKING:
    from collections.abc import Sequence

    from streambus_client._admin.links import LinkStatus


class AsyncLinkAdmin(AsyncClient):
    """Has this cluster keep read-only copies of another cluster's topics."""

    async def create_link(
        self,
        name: str,
        source: str | Sequence[str],
        *,
        topics: str | Sequence[str] = "*",
        groups: str | Sequence[str] = "*",
        profile: str = "",
    ) -> None:
        """Begin to copy topics of another cluster, with their offsets. The call may be repeated.

        Args:
            name: 1 to 100 letters, digits, ``.``, ``_`` or ``-``.
            source: addresses of the other cluster, as this cluster's brokers reach it.
            topics: names, in which ``*`` stands for any text. Later topics are copied, too.
            groups: the groups whose offsets follow, as such patterns; ``[]`` for none.
            profile: for a secured source, the name of a folder in each broker's ``link_profiles``.

        Raises:
            BrokerError: the source cannot be used, a topic's name is taken here, or the link exists
                with other settings. Nothing was changed.
            NotAllowedError: the caller is no administrator.
            BrokerUnreachableError: no controller answered in time.
        """
        settings = source, topics, groups, profile
        await self._run(alter_link(self._session, self._deadline(), "create", name, *settings))

    async def list_links(self) -> list[LinkStatus]:
        """Give every link with its topics and their lag, sorted by name.

        Raises:
            NotAllowedError: the caller may not monitor the cluster.
            BrokerUnreachableError: no broker answered in time.
        """
        return await self._run(list_links(self._session, self._deadline()))

    async def link_status(self, name: str) -> LinkStatus:
        """Give one link with its topics and their lag.

        Raises:
            LinkNotFoundError: there is no such link.
            NotAllowedError, BrokerUnreachableError: as for ``list_links``.
        """
        return await self._run(link_status(self._session, name, self._deadline()))

    async def wait_for_link(self, name: str, *, timeout: float | None = 300.0) -> LinkStatus:
        """Wait until the copies hold every record that their sources had committed at this call.

        It returns early where waiting cannot help, because a topic has stopped or is promoted: see
        ``problems`` and ``state`` of the result.

        Args:
            name: the link's name.
            timeout: seconds to wait; None for no limit.

        Raises:
            RequestTimedOutError: the time is over.
            LinkNotFoundError, NotAllowedError, BrokerUnreachableError: as for ``link_status``.
        """
        return await self._run(wait_for_link(self._session, name, timeout))

    async def alter_link(
        self,
        name: str,
        *,
        source: str | Sequence[str] | None = None,
        topics: str | Sequence[str] | None = None,
        groups: str | Sequence[str] | None = None,
        profile: str | None = None,
    ) -> None:
        """Change the settings of a link; None keeps a setting.

        Args:
            name: the link's name.
            source: other addresses of the same cluster.
            topics: patterns that cover at least the topics copied so far.
            groups: patterns of the groups whose offsets follow.
            profile: the name of other credentials; empty for none.

        Raises:
            LinkNotFoundError: there is no such link.
            BrokerError, NotAllowedError, BrokerUnreachableError: as for ``create_link``.
        """
        settings = source, topics, groups, profile
        await self._run(alter_link(self._session, self._deadline(), "alter", name, *settings))

    async def promote_link(
        self, name: str, *, now: bool = False, timeout: float | None = 300.0
    ) -> LinkStatus:
        """End the copying, and open the copies to producers. The call may be repeated.

        By default the link closes the source's topics to producers, and copies all that is left.

        Args:
            name: the link's name.
            now: do not contact the source. Records that are not copied yet stay behind.
            timeout: seconds to wait; None for no limit.

        Raises:
            RequestTimedOutError: the time is over. The brokers continue with the promotion.
            BrokerError: the source is away or a copy has stopped, and ``now`` is not set.
            LinkNotFoundError: there is no such link.
            NotAllowedError: the caller may not operate the cluster.
            BrokerUnreachableError: no controller answered in time.
        """
        return await self._run(promote_link(self._session, name, timeout, now=now))

    async def cancel_promotion(self, name: str) -> None:
        """Let a draining link follow again. Topics that it has closed in the source stay closed.

        Raises:
            BrokerError: the link is sealed or promoted already.
            LinkNotFoundError, NotAllowedError, BrokerUnreachableError: as for ``promote_link``.
        """
        await self._run(alter_link(self._session, self._deadline(), "cancel", name))

    async def reverse_link(
        self,
        name: str,
        source: str | Sequence[str],
        *,
        topics: str | Sequence[str] | None = None,
        groups: str | Sequence[str] | None = None,
        profile: str = "",
    ) -> None:
        """Make this cluster, a former source, follow its promoted copies.

        In the background the brokers close the topics to producers, and truncate them to the last
        common record. They keep later records in files, which ``link_status`` names.

        Args:
            name: the name of the promoted link in the other cluster; the link here gets it, too.
            source: addresses of the other cluster.
            topics: patterns of topics; None for those of the promoted link.
            groups: patterns of groups; None for those of the promoted link, or all with ``topics``.
            profile: for a secured source, the name of a folder in each broker's ``link_profiles``.

        Raises:
            BrokerError: the other cluster has no promoted copies of the topics here, or cannot be
                used. Nothing was changed.
            NotAllowedError, BrokerUnreachableError: as for ``create_link``.
        """
        settings = source, topics, groups, profile
        await self._run(alter_link(self._session, self._deadline(), "reverse", name, *settings))

    async def delete_link(self, name: str) -> None:
        """Delete a link. Its copies stay read-only, and a new link resumes where they end.

        Raises:
            LinkNotFoundError, NotAllowedError, BrokerUnreachableError: as for ``promote_link``.
        """
        await self._run(alter_link(self._session, self._deadline(), "delete", name))
