"""The base of the handlers for share groups."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from streambus_broker.config.scoped import GROUP
from streambus_broker.controller.setting_changes import stored_values
from streambus_broker.coordinators.coordinator import unknown_group_error
from streambus_broker.coordinators.group.share import check_kind, check_level
from streambus_broker.errors import RefusedError
from streambus_broker.kafka.group.classic_requests import DETAIL_CHARACTERS_MAX, DirectHandler
from streambus_broker.kafka.group.service import group_code
from streambus_broker.kafka.settings import CHANGEABLE
from streambus_broker.kafka.share.errors import Outcome
from streambus_broker.requests.authorizer import Resource
from streambus_protocol import ErrorCode
from streambus_protocol.kafka import KafkaErrorCode as Code

if TYPE_CHECKING:
    from streambus_broker.kafka.group.service import KafkaGroup
    from streambus_broker.network.calls import Call
    from streambus_broker.requests.authorizer import Operation

_REQUEST_CODES = {
    ErrorCode.INVALID_REQUEST: Code.INVALID_REQUEST,
    ErrorCode.UNKNOWN_MEMBER: Code.UNKNOWN_MEMBER_ID,
    ErrorCode.UNSUPPORTED_VERSION: Code.UNSUPPORTED_VERSION,
}


def coordinator_outcome(code: ErrorCode, detail: str) -> Outcome:
    """Translate the refusal of a request to a group's coordinator."""
    return Outcome(_REQUEST_CODES.get(code) or group_code(code), detail[:DETAIL_CHARACTERS_MAX])


class ShareHandler(DirectHandler):
    """A request about share groups."""

    def validate(self) -> None:
        """Refuse the request below the cluster level of queues."""
        check_level(self.node.state.cluster.level)

    def share_group(self, name: str, *, must_exist: bool = True) -> KafkaGroup:
        """The share group of this name.

        Raises:
            RefusedError: It is missing or of another type, or another broker coordinates it.
        """
        group = self.groups.get_any_group(name)
        check_kind(group.stored, is_queue=True)
        if name in group.coordinator.foreign:
            raise RefusedError(ErrorCode.WRONG_GROUP_KIND, f"group {name!r} is a classic group")
        if must_exist and not group.exists:
            raise unknown_group_error(name)
        return group

    def group_setting(self, name: str) -> str | None:
        """A setting of the request's group, by Kafka's name; None if it is unset."""
        stored = stored_values(self.node.state, GROUP, self.request.group_id)
        return CHANGEABLE[GROUP][name].read(stored)

    def is_denied(self, call: Call, operation: Operation, topic: str) -> bool:
        """Authorize an operation on a topic that the request names, and audit a refusal."""
        return self.pipeline.has_authorizer and bool(
            self.pipeline.authorise_one(
                call.connection, self.api, operation, Resource("topic", topic)
            )
        )

    def rejection_response(self, code: ErrorCode, detail: str) -> Any:
        """Build an error response for the whole request, with its message."""
        return self.failure(coordinator_outcome(code, detail))

    def failure(self, outcome: Outcome) -> Any:
        """Build an error response for the whole request."""
        raise NotImplementedError
