"""Names of recovered clusters. Pure.

`streambus recover` gives a cluster a new id, and its metadata quorum a new name. So handshakes keep
brokers and clients of the former cluster out. Both names are ``ORIGINAL.rGENERATION-DIGEST``, which
lets a broker tell a successor of its cluster from an unrelated cluster.
"""

from __future__ import annotations

import re

_RECOVERED = r"(.+)\.r([0-9]{1,9})-[0-9a-f]+"


def successor_of(name: str, digest: str) -> str:
    """Return a cluster's name after a recovery; the hex ``digest`` distinguishes recoveries."""
    original, generation = _parse(name)
    return f"{original}.r{generation + 1}-{digest}"


def is_recovered(name: str) -> bool:
    """Whether this is the name of a recovered cluster."""
    return _parse(name)[1] > 0


def is_successor(name: str, former: str) -> bool:
    """Whether cluster ``name`` results from one or more recoveries of cluster ``former``."""
    (original, generation), (other, other_generation) = _parse(name), _parse(former)
    return original == other and generation > other_generation


def _parse(name: str) -> tuple[str, int]:
    found = re.fullmatch(_RECOVERED, name)
    return (name, 0) if found is None else (found[1], int(found[2]))
