"""Offline recovery after a lost majority of voters: ``streambus recover``.

`reading` describes each surviving directory as a `survey`. `plan` computes the new cluster from the
surveys alone, so every machine reaches the same result. `report` states the possible losses, and
`rewriting` applies the plan to the local directories. ``docs/design/cluster/recovery.md`` has the
rules.
"""
