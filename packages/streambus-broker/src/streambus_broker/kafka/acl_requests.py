"""DescribeAcls, CreateAcls and DeleteAcls: grants, managed with Kafka's tools."""

from __future__ import annotations

from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Any

from streambus_broker.controller.commands import AlterGrants
from streambus_broker.errors import RefusedError, UncertainError
from streambus_broker.kafka.acls import Acl, acls_of, fits, listed, wanted
from streambus_broker.kafka.group_requests import GroupRequest
from streambus_broker.kafka.translation import kafka_code
from streambus_protocol import AlterGrantsRequest, ApiKey, ErrorCode
from streambus_protocol.kafka import KafkaErrorCode
from streambus_protocol.kafka.messages import create_acls, delete_acls, describe_acls

if TYPE_CHECKING:
    from streambus_broker.controller.grants import Grant
    from streambus_broker.partitions.node import Node

_Refusal = tuple[KafkaErrorCode, str | None]
_DONE: _Refusal = (KafkaErrorCode.NONE, None)
_DISABLED: _Refusal = (
    KafkaErrorCode.SECURITY_DISABLED,
    "this broker asks for no certificate and no login: see `streambus security`",
)


class _AclRequest(GroupRequest):
    """The base of the three ACL requests."""

    api = ApiKey.ALTER_GRANTS

    def __init__(self, request: Any, version: int, node: Node) -> None:
        super().__init__(request, version, node)
        self.native = request

    @property
    def is_disabled(self) -> bool:
        """Whether everybody may do everything here."""
        return self.node.server.credentials is None

    async def change(
        self, call: Any, user: str, add: tuple[Grant, ...] = (), remove: tuple[Grant, ...] = ()
    ) -> _Refusal:
        """Change the grants of a user, and return the outcome."""
        native = AlterGrantsRequest(user, tuple(map(str, add)), tuple(map(str, remove)))
        command = AlterGrants(user, tuple(map(tuple, add)), tuple(map(tuple, remove)))
        try:
            await self.pipeline.carry_out(call, native, partial(self.node.propose, command))
        except RefusedError as error:
            return kafka_code(error.code), error.detail
        except UncertainError as error:
            return KafkaErrorCode.REQUEST_TIMED_OUT, str(error)
        return _DONE

    def refused(self, code: ErrorCode, detail: str) -> Any:
        """Refuse the whole request. In Kafka, ACL requests need a right on the cluster."""
        found = kafka_code(code)
        if code == ErrorCode.NOT_ALLOWED:
            found = KafkaErrorCode.CLUSTER_AUTHORIZATION_FAILED
        return self.said(found, detail)

    def failed(self, code: KafkaErrorCode) -> Any:
        """Build the response for an error."""
        return self.said(code, None)

    def said(self, code: KafkaErrorCode, detail: str | None) -> Any:
        """Build a response with the same result for every item of the request."""
        raise NotImplementedError


class DescribeAcls(_AclRequest):
    """The rules that a filter asks for."""

    def serve(self, call: Any) -> Any:
        """List them by resource."""
        del call
        if self.is_disabled:
            return self.said(*_DISABLED)
        asked = _filter(self.request)
        found = sorted(acl for acl, _, _ in listed(self.node.state.grants) if fits(asked, acl))
        resources = tuple(
            describe_acls.DescribeAclsResource(
                kind,
                name,
                pattern,
                tuple(describe_acls.AclDescription(*acl[3:]) for acl in several),
            )
            for (kind, name, pattern), several in groupby(found, key=lambda acl: acl[:3])
        )
        return describe_acls.DescribeAclsResponse(error_message=None, resources=resources)

    def said(self, code: KafkaErrorCode, detail: str | None) -> Any:
        """Build the response for an error."""
        return describe_acls.DescribeAclsResponse(error_code=code, error_message=detail)


class CreateAcls(_AclRequest):
    """Rules to be made; each has a result of its own."""

    async def serve(self, call: Any) -> Any:
        """Make the grants of one user after the other."""
        if self.is_disabled:
            return self.said(*_DISABLED)
        acls = [
            Acl(kind, name, pattern, principal, host, operation, permission)
            for kind, name, pattern, principal, host, operation, permission in (
                self.request.creations
            )
        ]
        grants, refused = wanted(acls)
        outcomes = {
            f"User:{user}": await self.change(call, user, tuple(each))
            for user, each in grants.items()
        }
        results = (
            (KafkaErrorCode.INVALID_REQUEST, refused[place])
            if place in refused
            else outcomes.get(acl.principal, _DONE)
            for place, acl in enumerate(acls)
        )
        return create_acls.CreateAclsResponse(
            results=tuple(create_acls.AclCreationResult(*each) for each in results)
        )

    def said(self, code: KafkaErrorCode, detail: str | None) -> Any:
        """Give every rule the same result."""
        result = create_acls.AclCreationResult(code, detail)
        return create_acls.CreateAclsResponse(results=(result,) * len(self.request.creations))


class DeleteAcls(_AclRequest):
    """Deletes the rules that match the filters."""

    async def serve(self, call: Any) -> Any:
        """Remove each grant whose rules all match the filters."""
        if self.is_disabled:
            return self.said(*_DISABLED)
        results = []
        for asked in map(_filter, self.request.filters):
            matching: list[delete_acls.DeleteAclsMatchingAcl] = []
            chosen = {
                (holder, grant): None
                for acl, holder, grant in listed(self.node.state.grants)
                if fits(asked, acl)
            }
            for holder, grant in chosen:
                acls = [acl for acl in acls_of(holder, grant) if fits(asked, acl)]
                outcome: _Refusal = (
                    KafkaErrorCode.INVALID_REQUEST,
                    f"it is a part of the grant {str(grant)!r}: delete all of that",
                )
                if len(acls) == len(list(acls_of(holder, grant))):
                    outcome = await self.change(call, holder, remove=(grant,))
                code, detail = outcome
                matching += [delete_acls.DeleteAclsMatchingAcl(code, detail, *acl) for acl in acls]
            results.append(
                delete_acls.DeleteAclsFilterResult(
                    error_message=None, matching_acls=tuple(matching)
                )
            )
        return delete_acls.DeleteAclsResponse(filter_results=tuple(results))

    def said(self, code: KafkaErrorCode, detail: str | None) -> Any:
        """Give every filter the same result."""
        result = delete_acls.DeleteAclsFilterResult(code, detail)
        return delete_acls.DeleteAclsResponse(filter_results=(result,) * len(self.request.filters))


def _filter(asked: Any) -> Acl:
    """A filter as a rule; None and an empty text stand for any."""
    return Acl(
        asked.resource_type_filter,
        asked.resource_name_filter or "",
        asked.pattern_type_filter,
        asked.principal_filter or "",
        asked.host_filter or "",
        asked.operation,
        asked.permission_type,
    )
