"""Write to both clusters while a migration runs: one address for producers of Kafka.

Each topic has a cluster that decides about its records. The other one gets them from that cluster's
log, at the same offsets, so nothing is missing or there twice after any kill. `gateway` speaks with
producers, `routing` hands their batches on, `following` keeps the other cluster current.

``dual_write`` does it beside a program of one's own.
"""

from streambus_migrate.dual_write.running import dual_write

__all__ = ["dual_write"]
