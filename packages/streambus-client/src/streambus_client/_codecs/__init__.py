"""Typed topics, and the codecs that convert their keys and values. Pure.

A codec imports its library when it is constructed. ``_typed`` connects codecs to the registry.
"""
