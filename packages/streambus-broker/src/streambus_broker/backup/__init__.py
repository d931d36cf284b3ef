"""Continuous backup to a folder or an object store, and restore to a moment.

    controller ── every second ──► leaders: where do your partitions end?      `conducting`
               ── every 3 s ─────► leaders: save what is new, as one object    `saving`
               ── then ──────────► manifest N: these objects, these moments    `ledger`, `format`

    manifests ──► plan ──► IMPORT into an empty cluster, byte for byte         `plan`, `restoring`
    controller ── every hour ────► the same, into a scratch broker             `rehearsing`

Rules:
    1. Objects are only created, never changed. Manifests are numbered without a gap, and each one
       carries the digest of the one before it. So two controllers cannot both continue.
    2. A manifest names an object only after that is stored. An object that no manifest names does
       not count.
    3. A *moment* tells where every partition ended at one time, with the metadata of that time. It
       enters a manifest once everything before these ends is stored.
    4. Only committed and synced records are saved. A leader that takes over continues where the
       last manifest ends, so it needs no state of its own.
    5. A copy of the cluster, as from a copied data directory, cannot continue as well (`writing`).

Start here: `Ledger` is a controller's view of a backup. ``docs/formats/backup.md`` describes the
objects for other languages.
"""
