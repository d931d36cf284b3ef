"""Coordinators of groups and transactions. Start with `groups`.

`entries` defines the stored records, and a `shard` is the state built from them. `groups`,
`assignment` and `claims` make the decisions. All of these are pure.
"""
