"""The schema registry: which schema a record's id stands for, and what new ones have to fit.

Start here: `registry.Registry` answers requests, wherever they come from. `paths` has the calls of
the REST API, `formats` what a schema means. That part runs in a process of its own (`worker`).
"""
