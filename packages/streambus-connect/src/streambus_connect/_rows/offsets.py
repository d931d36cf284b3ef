"""Recognizes the table in which a `sql` sink stores its positions.

Its columns identify it: a setting can change its name, and a copy can lack a comment.
"""

OFFSETS_COLUMNS = frozenset(
    ("connector", "topic", "partition", "next_offset", "fingerprint", "version")
)
