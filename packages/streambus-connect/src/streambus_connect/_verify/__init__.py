"""Compares a PostgreSQL source with its copies while both are written, and repairs the copies.

One pass has five steps:

1. Wait until the source has published the present, and note where each topic ends.
2. Read the source's rows, and store their digests.
3. Wait until the source has published, and the sink has written, all changes up to then.
4. Read the copy's digests. The rows whose digests differ are *suspects*.
5. Read the changes that the topic has received since step 1.

A correct copy holds the row of step 2, or the result of one of those changes. Any other suspect is
a difference. No step depends on the order of keys, or waits until a row stops changing.

Without a key, a change cannot be attributed to one of several equal rows, so it can hide a wrong
count. Such a table is equal only once each row has had a pass in which no equal row changed.
"""
