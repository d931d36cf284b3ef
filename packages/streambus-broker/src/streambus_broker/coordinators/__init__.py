"""Group and transaction coordinators. Start with `group.membership`.

`entries` defines the stored records, and a `shard` is the state built from them.
`group.membership`, `group.assignor`, `group.offsets` and `txn.state` make the decisions. All of
these are pure.
"""
