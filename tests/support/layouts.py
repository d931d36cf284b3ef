"""Layouts of brokers in racks and hosts, and a brute-force statement of the placement rule.

A layout has one word per broker, from node id 1 on. ``a`` is a broker in rack a, ``a1`` is one on
host a1 of that rack, and the rack ``-`` stands for none.
"""

from itertools import combinations

from hypothesis import strategies as st

LAYOUTS = st.lists(
    st.sampled_from(["-", "-1", "a", "a1", "a2", "b", "b1", "c"]), min_size=1, max_size=7
).map(" ".join)


def sites(layout):
    """The id, rack and host id of each broker."""
    return [
        (node, word[0].strip("-") or None, word if word[1:] else None)
        for node, word in enumerate(layout.split(), 1)
    ]


def crowding(layout, members):
    """How many pairs of members share a host, and how many share a rack."""
    chosen = [(host or n, rack or host or n) for n, rack, host in sites(layout) if n in members]
    return tuple(sum(a[level] == b[level] for a, b in combinations(chosen, 2)) for level in (0, 1))


def least_crowding(layout, count):
    brokers = range(1, len(layout.split()) + 1)
    return min(crowding(layout, each) for each in combinations(brokers, count))
