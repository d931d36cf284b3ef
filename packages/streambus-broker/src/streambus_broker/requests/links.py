"""Loads `streambus_broker.links` lazily, so that a broker without links never imports it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_broker.errors import RefusedError
from streambus_broker.imports import import_serially
from streambus_protocol import DescribeLinksResponse, ErrorCode

if TYPE_CHECKING:
    from streambus_broker.coordinators.service import CoordinatorService
    from streambus_broker.environment import Environment
    from streambus_broker.jobs import Jobs
    from streambus_broker.links.service import LinkService
    from streambus_broker.network.calls import Call
    from streambus_broker.partitions.node import Node
    from streambus_broker.quorum.metadata import MetadataQuorum
    from streambus_broker.schemas.registry import Registry
    from streambus_protocol import DescribeLinksRequest

_POLL_INTERVAL_S, _IDLE_INTERVAL_S = 0.05, 3600.0
_CATCH_UP_TIMEOUT_S = 0.5


class LinksApi:
    """Handles the cluster link APIs, and runs the background job that starts links.

    Args:
        node: This broker.
        quorum: The metadata quorum.
        coordinators: This broker's coordinators.
        registry: The schema registry.
        environment: The injected clock, disk and threads.

    Attributes:
        service: The service that runs the links; None until first used.
    """

    def __init__(
        self,
        node: Node,
        quorum: MetadataQuorum,
        coordinators: CoordinatorService,
        registry: Registry,
        environment: Environment,
    ) -> None:
        self.service: LinkService | None = None
        self._node = node
        self._quorum = quorum
        self._coordinators = coordinators
        self._registry = registry
        self._environment = environment
        self._jobs: Jobs | None = None

    @property
    def problem(self) -> str | None:
        """Why a link is stalled on this broker; None if no link is."""
        links = {} if self.service is None else self.service.running
        found = (
            f"link {name}: {why}" for name, each in links.items() if (why := each.first_problem)
        )
        return next(found, None)

    def start(self, jobs: Jobs) -> None:
        """Start the job that reconciles links after each metadata change."""
        self._jobs = jobs
        jobs.every(_POLL_INTERVAL_S, "links", self._run_check)

    async def handle(self, call: Call, request: Any) -> Any:
        """Serve any request about links."""
        return await (self.service or await self._load()).serve(call, request)

    async def describe(self, call: Call, request: DescribeLinksRequest) -> Any:
        """DESCRIBE_LINKS; also answered without a controller, from the metadata on this broker."""
        await self._quorum.catch_up(_CATCH_UP_TIMEOUT_S)
        if not self._node.state.links:
            return DescribeLinksResponse(())
        return await self.handle(call, request)

    async def _run_check(self) -> float:
        if self.service is not None or (self._node.state.links and self._node.is_caught_up):
            (self.service or await self._load()).reconcile_links()
        return _IDLE_INTERVAL_S

    async def _load(self) -> LinkService:
        if self._jobs is None:
            raise RefusedError(ErrorCode.NO_QUORUM, "the broker is starting")
        module = await self._environment.aside(import_serially, "streambus_broker.links.service")
        service: LinkService = self.service or module.LinkService(
            self._node, self._quorum, self._coordinators, self._registry, self._jobs
        )
        self.service = service
        return service
