"""One request for a page: its caller, the page's resources, and the response."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

from streambus_broker.controller.authorizer import is_allowed
from streambus_broker.http.console.reading import Reader
from streambus_broker.http.local_connection import LocalConnection
from streambus_broker.http.view import is_open

if TYPE_CHECKING:
    from asyncio import Semaphore

    from starlette.requests import Request

    from streambus_broker.controller.records import TopicRecord
    from streambus_broker.http.view import BrokerView
    from streambus_broker.security.principal import Principal

_Answer = TypeVar("_Answer", bound=tuple[Any, ...])


class NotFoundError(Exception):
    """A page's subject does not exist, or not for this caller; its message is for people."""


class Visit:
    """One request for a console page.

    Args:
        broker: The broker that serves the page.
        request: The request.
        searching: Limits the number of concurrent searches.

    Attributes:
        broker: The broker that serves the page.
        request: The request.
        caller: The authenticated caller; None if the broker does not authenticate.
        visitor: Asks this broker in the caller's name.
        reader: Reads partitions, wherever they are.
        now_ms: The time.
        began_s: When the request came, by the loop's clock.
        searching: To be held by a search.
    """

    def __init__(self, broker: BrokerView, request: Request, searching: Semaphore) -> None:
        self.broker = broker
        self.searching = searching
        self.request = request
        self.caller: Principal | None = request.scope.get("state", {}).get("caller")
        address = request.client.host if request.client else ""
        self.visitor = LocalConnection(broker, self.caller, address)
        self.reader = Reader(broker, self.visitor)
        self.now_ms = broker.node.clock_ms()
        self.began_s = broker.node.loop.time()

    def text(self, name: str) -> str:
        """A parameter of the address; empty where it is not there."""
        return self.request.query_params.get(name, "")

    def may(self, operation: str, kind: str, name: str = "") -> bool:
        """Whether the caller has a right; used for the optional parts of a page."""
        if self.caller is None and not is_open(self.broker):
            return False  # the gate refuses anonymous callers; this is a second defence
        return is_allowed(self.broker.node.state, self.caller, operation, kind, name)

    @property
    def may_change(self) -> bool:
        """Whether pages offer changes; each is judged for itself."""
        return self.broker.node.config.console_writes

    def note(self, what: str) -> None:
        """Write an event that changes no metadata to the audit log."""
        audit = self.broker.node.server.audit
        if audit is not None:
            audit.note("console", self.caller, self.visitor.address, what)

    async def ask_at(
        self, broker_id: int, request: tuple[Any, ...], answer: type[_Answer]
    ) -> _Answer:
        """Ask whichever broker serves something, with the caller's rights.

        Raises:
            RefusedError: The caller may not do this, or the request was refused.
            PeerError: The other broker cannot be reached.
        """
        if broker_id == self.broker.node.config.node_id:
            return await self.visitor.ask(request, answer)
        return await self.reader.ask_for_caller(broker_id, request, answer)

    def topic(self) -> TopicRecord:
        """The topic that the address names.

        Raises:
            NotFoundError: There is none that the caller may see.
        """
        return self.topic_of(self.text("name"))

    def topic_of(self, name: str) -> TopicRecord:
        """Find a topic.

        Raises:
            NotFoundError: There is none that the caller may see.
        """
        found = self.broker.node.state.topics.get(name)
        if found is None or not self.may("describe", "topic", name):
            raise NotFoundError(f"There is no topic {name!r:.300} that you may see.")
        return found


Context = dict[str, Any]
"""The variables of a template."""
