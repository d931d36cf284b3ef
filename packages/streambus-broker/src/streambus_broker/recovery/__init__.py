"""Offline recovery after a lost majority of voters: ``streambus recover``.

`directory_reader` describes each surviving directory as a `survey`. `plan` computes the new cluster
from the surveys alone, so every machine reaches the same result. `report` states the possible
losses, and `rewrite` applies the plan to the local directories. ``docs/design/cluster/recovery.md``
has the rules.
"""
