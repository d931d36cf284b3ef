"""When to warn of a certificate's expiry, and what to advise. Pure.

StreamBus issues certificates for at least 90 days, and warns a fixed time before they expire. An
external CA's may last minutes. Tools such as cert-manager and step-ca renew them when a third of
the lifetime is left, so the warning comes when a sixth is left.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from streambus_protocol import NamedTuple

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Sequence

DAY_S = 86_400
OWN_CA_PREFIX = "StreamBus "
_LONG_LIFETIME_S = 90 * DAY_S
_WARNING_FRACTION = 1 / 6
_UNITS = (("days", DAY_S), ("hours", 3600), ("minutes", 60), ("seconds", 1))

RENEW = "`streambus security renew`"
REPLACE = "get a new one from your CA, or from `streambus security issue` where ca.key is"
REPLACE_CA = "get its successor from your CA, and follow 'Rotate the CA' in the security guide"


class Lifetime(NamedTuple):
    """A certificate's period of validity, and its place in a chain.

    Attributes:
        start_s: When it becomes valid, in Unix seconds.
        end_s: When it expires, in Unix seconds.
        name: The common name in its subject.
        subject: Its whole subject, which is only compared.
        issuer: Its issuer's subject.
    """

    start_s: float
    end_s: float
    name: str
    subject: Hashable
    issuer: Hashable

    @property
    def total_s(self) -> float:
        """The length of the period."""
        return self.end_s - self.start_s

    def warning(self, now_s: float, notice_s: float) -> str:
        """Describe the expiry if a warning is due, which is at most ``notice_s`` before it."""
        if self.total_s < _LONG_LIFETIME_S:
            notice_s = min(notice_s, self.total_s * _WARNING_FRACTION)
        left_s = self.end_s - now_s
        if left_s >= notice_s:
            return ""
        units = (f"{int(left_s // size_s)} {unit}" for unit, size_s in _UNITS if left_s >= size_s)
        return f"expires in {left}" if (left := next(units, "")) else "has expired"


def latest_by_subject(known: Iterable[Lifetime]) -> dict[Hashable, Lifetime]:
    """Map each subject to its CA that expires last; during a rotation, a subject has several."""
    return {each.subject: each for each in sorted(known, key=lambda each: each.end_s)}


def issuers_of(certificate: Lifetime, known: Iterable[Lifetime]) -> list[Lifetime]:
    """The known CAs in a certificate's chain, beginning with its issuer."""
    by_subject = latest_by_subject(known)
    chain = [certificate]
    while chain[-1].issuer in by_subject:
        chain.append(by_subject.pop(chain[-1].issuer))
    return chain[1:]


def excess_trust(issuers: Sequence[Lifetime], trusted: Iterable[Lifetime]) -> str:
    """Describe a broker's trust in a CA above its own; empty if it has none.

    Args:
        issuers: The result of `issuers_of` for the broker's certificate.
        trusted: The CAs in the broker's ``ca.crt``.
    """
    subjects = {each.subject for each in trusted}
    above = [each for each in issuers[1:] if each.subject in subjects]
    if not above:
        return ""
    return (
        f"ca.crt trusts {above[-1].name!r}, so every CA below it can certify admin and brokers:"
        f" in each broker's ca.crt, list only the CAs that sign for this cluster, such as"
        f" {issuers[0].name!r}, and remove those above them; then give each client the ca.crt of a"
        " newly issued profile, because a renewed one keeps its trust"
    )


def is_own_ca(common_name: str) -> bool:
    """Whether a CA has a name that ``streambus security init`` generates."""
    return re.fullmatch(OWN_CA_PREFIX + "[0-9a-f]{16}", common_name) is not None


def ca_remedy(common_name: str) -> str:
    """How to replace a CA."""
    return "`streambus security rotate`" if is_own_ca(common_name) else REPLACE_CA
