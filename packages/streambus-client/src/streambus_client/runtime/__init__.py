"""The code that the worker, the connectors and the broker share as long-running processes.

Its modules are internal, and may change in any release:

- ``children``: the contract between a supervisor and its child processes.
- ``metrics``: Prometheus' text format.
- ``probes``: the HTTP server for a supervisor's health and metrics.

This package imports none of them, to keep start-up short.
"""
