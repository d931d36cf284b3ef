"""Transactions: their own writes, conflicts, and many of them at once."""

from __future__ import annotations

import random
import threading
from typing import TYPE_CHECKING

import pytest

from streambus_storage import ClosedError, ConflictError, LSMTree, Options, ReadOnlyError
from tests.storage.scenarios.disk import after_power_cut, contents, new_world, open_tree

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from streambus_storage import Transaction


@pytest.fixture
def tree(tmp_path: Path) -> Iterator[LSMTree]:
    with LSMTree.open(tmp_path / "tree", Options(memtable_bytes=100_000)) as tree:
        for number in range(10):
            tree.put(b"%d" % number, b"old")
        yield tree


def test_uncommitted_writes_are_visible_only_to_transaction(tree: LSMTree) -> None:
    with tree.transaction() as own:
        own[b"a"] = b"new"
        own.delete(b"0")
        own.delete_range(b"3", b"6")
        own.put(b"4", b"again")
        assert own.multi_get([b"a", b"0", b"3", b"4"]) == [b"new", None, None, b"again"]
        expected = [b"1", b"2", b"4", b"6", b"7", b"8", b"9", b"a"]
        assert list(own) == expected
        assert list(own.keys(reverse=True, limit=3)) == expected[:-4:-1]
        assert (own.first(), own.last(), own.count()) == ((b"1", b"old"), (b"a", b"new"), 8)
        with own.cursor() as cursor:
            assert cursor.seek(b"3")
            assert cursor.value == b"again"
        scan = own.scan()
        own.put(b"5", b"later")  # the scan shows the moment of its call
        assert len(list(scan)) == 8
        assert tree.count() == 10
    assert tree.multi_get([b"a", b"0", b"5"]) == [b"new", None, b"later"]
    assert tree.count() == 9


def test_abort_writes_nothing(tree: LSMTree) -> None:
    before = dict(tree.scan())
    with tree.transaction() as own:
        own.delete_range(None, None)
        own.abort()
        own.abort()
        with pytest.raises(ClosedError, match="has ended"):
            own.get(b"1")
    with pytest.raises(ZeroDivisionError), tree.transaction() as own:
        own.put(b"1", b"new")
        _ = 1 // 0
    own = tree.transaction()
    own.put(b"2", b"new")
    del own
    assert dict(tree.scan()) == before


READS: dict[str, Callable[[Transaction], object]] = {
    "get": lambda own: own.get(b"5"),
    "missing": lambda own: own.get(b"5x"),
    "contains": lambda own: b"5" in own,
    "scan": lambda own: list(own.scan(b"4", b"6")),
    "back": lambda own: list(own.keys(b"4", b"6", reverse=True)),
    "count": lambda own: own.count(b"4", b"6"),
    "first": lambda own: own.first(b"5"),
    "cursor": lambda own: own.cursor(b"4", b"6").next(),
    "limit": lambda own: list(own.scan(b"4", limit=2)),
}

WRITES: dict[str, Callable[[LSMTree], object]] = {
    "put": lambda tree: (tree.put(b"5", b"new"), tree.put(b"5x", b"new")),
    "delete": lambda tree: (tree.delete(b"5"), tree.delete(b"5x")),
    "range": lambda tree: tree.delete_range(b"45", b"5y"),
    "load": lambda tree: tree.ingest([(b"5", b"new"), (b"5x", b"new")]),
}


@pytest.mark.parametrize("flushed", [False, True])
@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("read", READS)
def test_write_to_read_key_conflicts(tree: LSMTree, read: str, write: str, flushed: bool) -> None:
    with (
        pytest.raises(ConflictError, match="since the transaction began"),
        tree.transaction() as own,
    ):
        READS[read](own)
        own.put(b"result", b"")
        WRITES[write](tree)
        if flushed:
            tree.flush()
    assert b"result" not in tree


def test_write_to_unread_key_does_not_conflict(tree: LSMTree) -> None:
    with tree.transaction() as own:
        assert own.first() == (b"0", b"old")
        assert own.last() == (b"9", b"old")
        assert len(list(own.scan(b"2", limit=2))) == 2
        with own.cursor(b"6") as cursor:  # it has not moved
            assert not cursor
        own.put(b"5", b"blind")
        own.get(b"5")  # its own
        for key in (b"00", b"1", b"4", b"5", b"8"):
            tree.put(key, b"other")
        tree.flush()
    assert tree.get(b"5") == b"blind"
    with tree.transaction(sync=True) as own:
        own[b"5"] = b"synced"
        del own[b"4"]
    assert tree.durable_sequence == tree.last_sequence
    with tree.transaction() as own:  # it has seen one moment, and changes nothing
        own.count()
        tree.put(b"5", b"other")


def test_transaction_that_lasts_too_long_is_a_conflict(tree: LSMTree) -> None:
    with pytest.raises(ConflictError, match="too much") as caught, tree.transaction() as own:
        own.put(b"a", own[b"1"])
        for number in range(8):
            tree.put(b"b%d" % number, b"")
            tree.flush()
    assert caught.value.key is None
    with tree.transaction() as own:  # it reads nothing, and so conflicts with nobody
        own.put(b"a", b"")
        for _ in range(8):
            tree.put(b"a", b"")
            tree.flush()


def test_transact_retries_and_counts_correctly(tree: LSMTree) -> None:
    def add(own: Transaction) -> int:
        count = int(own.get(b"count", b"0")) + 1
        own.put(b"count", b"%d" % count)
        return count

    results: list[int] = []

    def work() -> None:
        results.extend(tree.transact(add, attempts_max=10_000) for _ in range(50))

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert tree.get(b"count") == b"200"
    assert sorted(results) == list(range(1, 201))

    def meddle(own: Transaction) -> None:
        add(own)
        tree.put(b"count", b"0")

    with pytest.raises(ConflictError):
        tree.transact(meddle, attempts_max=3)


def test_transactions_are_serializable() -> None:
    """Money moves between accounts; each transaction checks the sum. Then the power goes."""
    for seed in range(4):
        source = random.Random(seed)
        world = new_world(seed)
        tree = open_tree(world, memtable_bytes=5_000)
        accounts = [b"account %d" % number for number in range(8)]
        for account in accounts:
            tree.put(account, b"100")
        running: list[tuple[Transaction, bytes, bytes]] = []
        committed = conflicts = 0
        for _ in range(600):
            if source.random() < 0.5 or not running:
                own = tree.transaction()
                assert sum(int(value) for _, value in own.scan(prefix=b"account")) == 800
                left, right = source.sample(accounts, 2)
                own.put(left, b"%d" % (int(own[left]) - 7))
                own.put(right, b"%d" % (int(own[right]) + 7))
                running.append((own, left, right))
            else:
                own, _, _ = running.pop(source.randrange(len(running)))
                try:
                    own.commit()
                    committed += 1
                except ConflictError:
                    conflicts += 1
            if source.random() < 0.02:
                tree.flush()
        assert committed > 20
        assert conflicts > 20
        for own, _, _ in running:
            own.abort()
        left_by_cut = contents(after_power_cut(world, "random", seed))
        assert sum(map(int, left_by_cut.values())) in {800, *range(0, 800, 100)}
        tree.close()


def test_read_only_tree_has_read_only_transactions(tree: LSMTree) -> None:
    with LSMTree.open(tree.path, read_only=True) as reader:
        with reader.transaction() as own:
            assert own.count() == 10
        with pytest.raises(ReadOnlyError), reader.transaction() as own:
            own.put(b"a", b"")
