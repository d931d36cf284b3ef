"""The allowed differences from Kafka; ``tools.kafka_document`` puts them on the compatibility page.

Any other difference fails the differential test. An entry needs a reason in StreamBus's design, and
must never cover a request that succeeds without doing what it asks for.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple

from tests.kafka.differential.comparison import ABSENT
from tests.kafka.differential.systems import ADMIN

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.kafka.differential.comparison import Mismatch


class Difference(NamedTuple):
    """An allowed difference.

    Attributes:
        text: Its description for users, in Markdown.
        path: A regular expression for the paths of the fields that may differ.
        condition: Whether the two values differ in the described way.
    """

    text: str
    path: str
    condition: Callable[[Mismatch], bool]


_CREATE_AND_DELETE = 1 << 5 | 1 << 6

ALLOWED = (
    Difference(
        "Leader epochs begin above 0, so that a recreated topic never reuses one.",
        r".*\.leader_epoch",
        lambda m: 0 <= m.kafka < m.streambus,
    ),
    Difference(
        "Authorization comes first: a request that is both invalid and forbidden gets the"
        " authorization error.",
        r".*\.error_code",
        lambda m: m.kafka == "INVALID_REQUEST" and m.streambus.endswith("AUTHORIZATION_FAILED"),
    ),
    Difference(
        "ListConfigResources needs no permission on the cluster. It lists only the resources that"
        " the caller may describe.",
        r"ListConfigResources\.(error_code|config_resources\[.*\])",
        lambda m: (
            m.call.user != ADMIN
            and (m.streambus == ABSENT or m.kafka == "CLUSTER_AUTHORIZATION_FAILED")
        ),
    ),
    Difference(
        "A topic's authorized operations include Create and Delete if an ACL on the cluster allows"
        " them. Kafka allows them too, but does not report it.",
        r".*\.topic_authorized_operations",
        lambda m: m.streambus == m.kafka | m.streambus & _CREATE_AND_DELETE,
    ),
)


def allowance(mismatch: Mismatch) -> Difference | None:
    """Find the entry that allows a mismatch."""
    for each in ALLOWED:
        if re.fullmatch(each.path, mismatch.path) and each.condition(mismatch):
            return each
    return None
