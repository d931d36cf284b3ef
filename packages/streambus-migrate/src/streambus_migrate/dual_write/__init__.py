"""Dual write: one address through which Kafka producers write to both clusters.

Each topic has a primary cluster. The secondary replicates the primary's log at the same offsets, so
a crash neither loses nor duplicates records. `gateway` serves producers, `routing` forwards their
batches, `primaries` follows a cutover, and `replication` replicates to the secondary.

``dual_write`` runs the gateway inside an application.
"""

from streambus_migrate.dual_write.running import dual_write

__all__ = ["dual_write"]
