"""Formal models, and the command that checks them."""
