"""Turns records into rows, for the sinks that write tables.

`reader.RowReader` decodes records, and `changes.merge` reduces them to one effect for each key.
Values have JSON's types, with `Decimal` instead of `float`. Where a schema tells, bytes become
base64, and decimals and times become text, as the PostgreSQL source writes them by default.
"""
