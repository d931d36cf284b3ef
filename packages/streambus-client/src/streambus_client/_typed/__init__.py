"""Encodes and decodes the records of typed topics, with schemas from the cluster's registry.

Conversions do no I/O. When one needs the registry, the client runs an operation from here and
converts again. Schema ids belong to a cluster, so each client caches its own.
"""
