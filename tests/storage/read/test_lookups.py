"""A lookup consults the filter of a level 0 table before its index and its cached blocks."""

from tests.storage.scenarios.disk import new_world, open_tree

KEYS = [b"%05d" % number for number in range(1000)]


def write_table(tree, pairs):
    with tree.batch() as batch:
        for key, value in pairs:
            batch.put(key, value)
    tree.flush()


def test_lookup_uses_no_cached_block_of_a_newer_table_that_lacks_the_key():
    with open_tree(new_world(), table_bytes=1 << 20, automatic_compaction=False) as tree:
        expected = dict.fromkeys(KEYS, b"old")
        write_table(tree, expected.items())
        newer = dict.fromkeys(KEYS[::2], b"new")
        write_table(tree, newer.items())
        tree.delete(KEYS[4])
        tree.flush()
        expected |= {**newer, KEYS[4]: None}
        for _ in range(2):  # the first round loads the filters and fills the cache
            hits = tree.stats().cache_hits
            assert {key: tree.get(key) for key in KEYS} == expected
        false_positives = tree.stats().cache_hits - hits - len(KEYS)
        assert 0 <= false_positives < len(KEYS) // 20
