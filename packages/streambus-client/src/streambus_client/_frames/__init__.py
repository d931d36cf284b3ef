"""Topics as data frames, through the Arrow stream protocol.

``api`` has the public names, and imports the other modules, which need pyarrow, on first use.
``scan``, ``sources`` and ``writer`` do the I/O; the rest is pure.
``payloads`` decodes records by their registry schemas, and needs no pyarrow.
"""
