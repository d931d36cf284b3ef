"""Runs connectors.

The ``supervisor`` starts a ``process`` for each task. There a ``worker`` repeats attempts, each of
which joins the connector's group and runs ``source``, ``sink`` or ``record_sink``. An attempt
starts from the stored position and keeps no other state, so every failure has the same recovery.
"""
