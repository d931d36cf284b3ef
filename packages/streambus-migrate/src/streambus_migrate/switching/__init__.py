"""Change over to the target, and back.

Start here: ``groups`` carries offsets, ``cutover`` lets producers write to a copy, ``rollback``
brings back their records, each partition by ``reverse_copy``.
"""
