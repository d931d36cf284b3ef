"""The schema registry: maps ids to schemas, and checks the compatibility of new versions.

Start here: `registry.Registry` handles requests from every port. `rest` implements the REST API.
`formats` parses and compares schemas, in a subprocess (`worker`).
"""
