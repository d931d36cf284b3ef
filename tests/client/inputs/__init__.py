"""Parsers of user input."""
