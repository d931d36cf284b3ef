"""Raw requests about the share group ``g`` and the topic ``t``."""

from __future__ import annotations

from streambus_broker.kafka.table import SUPPORTED_APIS
from streambus_protocol.kafka import KafkaErrorCode as Code
from tests.kafka.differential.comparison import error_codes
from tests.kafka.differential.session import APIS, build, poll

GAP, ACCEPT, RELEASE, REJECT, RENEW = range(5)
_LOADING = {Code.COORDINATOR_LOAD_IN_PROGRESS, Code.COORDINATOR_NOT_AVAILABLE, Code.NOT_COORDINATOR}


def ask(client, api, /, **fields):
    """Send a request in the newest version, and wait for its coordinator."""
    version = SUPPORTED_APIS[APIS[api].key].version_max
    request = build(APIS[api].request, version, fields)
    return poll(lambda: client.ask(request, version), lambda r: _LOADING.isdisjoint(error_codes(r)))


def configure(client, settings):
    """Set group settings; return the error code."""
    resource = (32, "g", [(name, 0, value) for name, value in settings.items()])
    return ask(client, "IncrementalAlterConfigs", resources=[resource]).responses[0].error_code


def lag(client):
    """The start offset and the lag of partition 0."""
    [group] = ask(client, "DescribeShareGroupOffsets", groups=[("g", [("t", [0])])]).groups
    [partition] = group.topics[0].partitions
    return partition.start_offset, partition.lag


class Member:
    """A member that has joined, with a share session for partition 0."""

    def __init__(self, client, name="a"):
        self.client, self.ids = client, {"group_id": "g", "member_id": name}
        self.epoch = 0
        ask(client, "FindCoordinator", coordinator_keys=["g"])
        self.joined = self.beat(0, subscribed_topic_names=["t"])
        [(self.topic_id, _)] = self.joined.assignment.topic_partitions

    def beat(self, epoch, **fields):
        return ask(self.client, "ShareGroupHeartbeat", **self.ids, member_epoch=epoch, **fields)

    def send(self, api, *batches, **fields):
        usual = {"share_session_epoch": self.epoch, "topics": [(self.topic_id, [(0, batches)])]}
        response = ask(self.client, api, **self.ids | usual | fields)
        self.epoch += not response.error_code
        return response

    def fetch(self, count, *batches, wait_ms=20_000):
        """Return the partition's result, once the leader has loaded the queue."""

        def attempt():
            response = self.send("ShareFetch", *batches, max_records=count, max_wait_ms=wait_ms)
            return response.responses[0].partitions[0]

        return poll(attempt, lambda found: found.error_code != Code.NOT_LEADER_OR_FOLLOWER)

    def acknowledge(self, *batches, **fields):
        """Return the error code of the request, or else of the partition."""
        response = self.send("ShareAcknowledge", *batches, **fields)
        return response.error_code or response.responses[0].partitions[0].error_code
