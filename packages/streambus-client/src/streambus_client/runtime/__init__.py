"""The code that the commands, the worker, the connectors and the broker share as processes.

Its modules are internal, and may change in any release:

- ``avro_json``: Avro records as the schema registry shows them.
- ``children``: the contract between a supervisor and its child processes.
- ``clocks``: clocks that a test's frozen time does not stop.
- ``denials``: the difference between a missing permission and a refused login.
- ``logins``: when a login counts as a first login.
- ``metrics``: Prometheus' text format.
- ``paths``: tests of a path that do not hide an error.
- ``probes``: the HTTP server for a supervisor's health and metrics.
- ``progress``: a group's lag and its cause.
- ``resources``: the usable CPUs and memory.
- ``retention``: the warning for timestamps that are past a topic's retention.
- ``schema_caches``: the caches that test fixtures clear.
- ``system``: everything that differs between Linux, macOS and Windows.
- ``terminal``: the tables, lines and messages that commands print.
- ``tls``: the certificates that are accepted from other systems' servers.
- ``topic_settings``: the settings of many topics, in one request.

This package imports none of them, to keep start-up short.
"""
