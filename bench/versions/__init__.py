"""This version beside an earlier one: each is measured by a process of its own."""
