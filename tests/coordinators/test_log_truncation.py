"""If a log is truncated below a group's position, the group is told the divergence point."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from streambus_broker import EmbeddedBroker
from streambus_broker.coordinators.group import offsets as claims
from streambus_client import Admin, Consumer, Producer
from streambus_client.errors import OffsetOutOfRangeError
from streambus_protocol import ClaimOffset, CommitOffsetsRequest
from tests.broker.conftest import config_for
from tests.broker.raw import RawClient
from tests.coordinators.test_claims import beat

if TYPE_CHECKING:
    from pathlib import Path

WAIT_S_MAX = 60.0


@pytest.mark.parametrize("out_of_range", ["error", "earliest"])
def test_group_resumes_at_the_divergence_point_of_a_truncated_log(
    tmp_path: Path, out_of_range: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    judge = claims._problem
    with EmbeddedBroker(config_for(tmp_path)) as broker, monkeypatch.context() as longer_log:
        longer_log.setattr(claims, "_problem", lambda offset, _end: judge(offset, None))
        with Admin(broker.address) as admin, Producer(broker.address) as producer:
            admin.create_topic("t")
            for _ in range(10):
                producer.send("t", b"before")
            epoch = admin.describe_topic("t").partitions[0].leader_epoch
            admin.reset_group("g", {})  # has the coordinator's log made
        with RawClient(broker.address) as member:  # it has read to 15, where the log ends at 10 now
            (claim,) = member.call(beat("m")).gained
            offsets = (ClaimOffset(claim.epoch, 15, epoch, (), False),)
            assert not member.call(CommitOffsetsRequest("g", "m", offsets)).claims[0].error
            member.call(beat("m", joining=False)._replace(leaving=True, sequence=1))
    with EmbeddedBroker(config_for(tmp_path)) as broker:
        with Producer(broker.address) as producer:
            for _ in range(10):
                producer.send("t", b"after")
        with Consumer(
            broker.address,
            "t",
            group="g",
            out_of_range=out_of_range,  # type: ignore[arg-type]  # one of them
        ) as consumer:
            if out_of_range == "error":
                with pytest.raises(OffsetOutOfRangeError, match="lost the records after 10"):
                    while True:
                        assert not consumer.poll(timeout=1.0)
                consumer.seek("t", 0, 10)
            records = consumer.poll(timeout=WAIT_S_MAX)
            assert (records[0].offset, records[0].value) == (10, b"after")
