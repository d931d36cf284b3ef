"""Results match those recorded from other stores; see `peers` and `peer_walks`."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from streambus_storage import Expiring, LSMTree, Options
from tests.storage.peer_walks import LIMIT, WALKS, cache_steps, family_steps, format_result
from tests.storage.peers import RECORD

if TYPE_CHECKING:
    from pathlib import Path

    from streambus_storage import Cursor, Transaction


class Ours:
    """Runs the calls of `ReferenceStores` on our tree."""

    def __init__(self, tree: LSMTree) -> None:
        self.tree = tree
        self.own: Transaction | None = None
        self.commits = False
        self.cursor: Cursor | None = None

    def answer(self, name: str, *arguments: Any) -> Any:
        """Do one call."""
        keys: list[Any] = [e.encode() if isinstance(e, str) else e for e in arguments]
        if name == "transaction":
            self.own, self.commits = self.tree.transaction(), arguments[0]
        elif name == "end":
            assert self.own is not None
            if self.commits:
                self.own.commit()
            self.own.abort()
            self.own = None
        elif name == "cursor":
            self.cursor = self.tree.cursor()
            self.cursor.first()
        elif name == "close":
            assert self.cursor is not None
            self.cursor.close()
            self.cursor = None
        elif self.cursor is not None:
            return self.cursor.key.decode() if getattr(self.cursor, name)(*keys) else None
        elif name == "prefix":
            return [key.decode() for key in self.tree.keys(prefix=keys[0], reverse=keys[1])]
        elif name.startswith("scan"):
            part = self.tree if name == "scan" else self.tree.prefixed(b"a")
            return [key.decode() for key in part.keys(keys[0], keys[1], reverse=keys[2])]
        elif name == "keys":
            assert self.own is not None
            return [key.decode() for key in self.own]
        elif name == "get":
            assert self.own is not None
            value = self.own.get(keys[0])
            return None if value is None else value.decode()
        else:
            getattr(self.own or self.tree, name)(*keys)
        return None


def test_results_match_leveldb_and_lmdb(tmp_path: Path) -> None:
    options = Options(memtable_bytes=2_000, block_bytes=64, table_bytes=1_024, reserve_bytes=0)
    asked = 0
    with LSMTree.open(tmp_path / "tree", options) as tree:
        ours = Ours(tree)
        for number, (*call, answer) in enumerate(json.loads(RECORD.read_text("ascii"))):
            if answer != "nowhere":
                assert ours.answer(*call) == answer, (number, call)
                asked += answer is not None
    assert asked > 200


def test_named_trees_and_secondary_match_rocksdb(tmp_path: Path) -> None:
    answers = []
    with (
        LSMTree.open(tmp_path, Options(memtable_bytes=100_000, reserve_bytes=0)) as writer,
        LSMTree.open(tmp_path, read_only=True) as reader,
    ):
        for operations, catches_up, family, start in family_steps():
            with writer.batch() as batch:
                for name, method, arguments in operations:
                    getattr(batch.named(name), method)(*arguments)
            if catches_up:
                reader.catch_up()
            parts = writer.named(family), reader.named(family)
            answers.append(
                " | ".join(format_result(p.count(), p.scan(start, limit=LIMIT)) for p in parts)
            )
    assert answers == json.loads(WALKS.read_text("ascii"))["rocksdb"]


def test_entries_expire_as_in_diskcache(tmp_path: Path) -> None:
    answers, now = [], 0
    with LSMTree.open(tmp_path) as tree:
        cache = Expiring(tree, clock=lambda: now)
        for now, written, ttl_seconds, read in cache_steps():
            cache.put(written, b"%d" % now, ttl_seconds=ttl_seconds)
            value = cache.get(read)
            answers.append(f"{value.decode()} {cache.ttl_seconds(read)}" if value else "missing")
    assert answers == json.loads(WALKS.read_text("ascii"))["diskcache"]


def test_a_view_transacts_and_iterates_as_a_dict_does(tmp_path: Path) -> None:
    expected = {b"a": b"1", b"b": b"1"}
    with LSMTree.open(tmp_path) as tree:
        part = tree.named("part")
        tree[b"a"], part[b"a"] = b"outside", b"1"
        part.transact(lambda own: own.put(b"b", own[b"a"]))
        assert list(part.items()) == list(expected.items())
        assert list(part.values()) == list(expected.values())
