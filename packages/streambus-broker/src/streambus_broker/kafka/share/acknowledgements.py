"""Translates Kafka's acknowledgement batches into native ranges. Pure."""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING

from streambus_broker.kafka.share.errors import ShareError
from streambus_protocol import Acknowledgement, AcknowledgeType
from streambus_protocol.kafka import KafkaErrorCode as Code

if TYPE_CHECKING:
    from collections.abc import Iterable

    from streambus_protocol import QueuePartition
    from streambus_protocol.kafka.messages import share_acknowledge, share_fetch

    Batch = share_fetch.AcknowledgementBatch | share_acknowledge.AcknowledgementBatch

_GAP = 0
"""The client found no record at an acquired offset. The offset is finished, as if accepted."""


def to_ranges(
    where: QueuePartition, batches: Iterable[Batch], *, has_renewals: bool
) -> list[Acknowledgement]:
    """Translate one partition's batches; each has one type, or a type for each offset.

    Raises:
        ShareError: A batch is malformed or out of order, or renews in a request without that flag.
    """
    type_max = AcknowledgeType.RENEW if has_renewals else AcknowledgeType.REJECT
    ranges, stop = [], 0
    for batch in batches:
        types, count = batch.acknowledge_types, batch.last_offset - batch.first_offset + 1
        if batch.first_offset < stop or count < 1 or len(types) not in (1, count):
            detail = "acknowledgements must ascend, with one type or a type for each offset"
            raise ShareError(Code.INVALID_REQUEST, detail)
        stop = batch.first_offset
        for kind, run in groupby(types):
            if not _GAP <= kind <= type_max:
                detail = f"{kind} is not an acknowledgement type of this request"
                raise ShareError(Code.INVALID_REQUEST, detail)
            start, stop = stop, stop + (count if len(types) == 1 else len(list(run)))
            native = AcknowledgeType.ACCEPT if kind == _GAP else kind
            ranges.append(Acknowledgement(*where, start, stop, native, 0, -1, None))
    return ranges
