"""Former names, which programs written against an earlier release still use."""

from streambus_protocol._messages.cluster import KeepaliveRequest, KeepaliveResponse

BrokerHeartbeatRequest = KeepaliveRequest
BrokerHeartbeatResponse = KeepaliveResponse
