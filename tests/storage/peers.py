"""Record the results of LevelDB (plyvel) and LMDB calls: ``python -m tests.storage.peers``.

Writes peers.json, with which `test_peers` compares our results. Needs ``pip install plyvel lmdb``,
and is run again only to change the list of calls. Keys are letters, so that JSON can hold them.
"""

from __future__ import annotations

import json
import random
import tempfile
from pathlib import Path
from typing import Any

RECORD = Path(__file__).with_name("peers.json")

Call = list[Any]
"""A call's name and arguments, followed by its result."""


def random_key(source: random.Random) -> str:
    return "".join(source.choice("abc") for _ in range(source.randrange(1, 4)))


def calls(count: int) -> list[Call]:
    """A list of calls, without results."""
    source = random.Random(1)
    found: list[Call] = []
    while len(found) < count:
        first, second = sorted((random_key(source), random_key(source)))
        kind = source.random()
        if kind < 0.3:
            found.append(["put", random_key(source), str(len(found))])
        elif kind < 0.4:
            found.append(["delete", random_key(source)])
        elif kind < 0.5:
            name = source.choice(("scan", "scan under a"))
            found.append([name, first, source.choice((second, None)), source.random() < 0.5])
        elif kind < 0.55:
            found.append(["prefix", first, source.random() < 0.5])
        elif kind < 0.65:
            found.append(["transaction", source.random() < 0.5])
            for _ in range(source.randrange(1, 8)):
                name = source.choice(("put", "delete", "get", "keys"))
                arguments = [random_key(source)] if name != "keys" else []
                found.append([name, *arguments, *(["own"] if name == "put" else [])])
            found.append(["end"])
        else:
            found.append(["cursor"])
            for _ in range(source.randrange(1, 12)):
                name = source.choice(("next", "prev", "seek", "seek", "first", "last"))
                found.append([name, random_key(source)] if name == "seek" else [name])
            found.append(["close"])
    return found


class ReferenceStores:
    """LevelDB and LMDB side by side; they must agree on calls that both support."""

    def __init__(self, folder: str) -> None:
        import lmdb
        import plyvel

        self.leveldb = plyvel.DB(f"{folder}/leveldb", create_if_missing=True)
        self.lmdb = lmdb.open(f"{folder}/lmdb")
        self.own: Any = None
        self.commits = False
        self.cursor: Any = None

    def answer(self, name: str, *arguments: Any) -> Any:
        """Do one call."""
        if self.own is not None:
            return self._within_transaction(name, *arguments)
        if name == "transaction":
            self.own, self.commits = self.lmdb.begin(write=True), arguments[0]
            return None
        if name == "cursor":
            self.cursor = self.lmdb.begin().cursor()
            self.cursor.first()
            return None
        if self.cursor is not None:
            return self._move(name, *arguments)
        keys = [each.encode() if isinstance(each, str) else each for each in arguments]
        if name in ("put", "delete"):
            getattr(self.leveldb, name)(*keys)
            with self.lmdb.begin(write=True) as own:
                getattr(own, name)(*keys)
            return None
        if name == "prefix":
            found = self.leveldb.iterator(prefix=keys[0], include_value=False)
        else:
            part = self.leveldb if name == "scan" else self.leveldb.prefixed_db(b"a")
            found = part.iterator(start=keys[0], stop=keys[1], include_value=False)
        answer = [
            key.decode() for key in found
        ]  # plyvel 1.5 loses one key if asked for reverse=True
        return answer[::-1] if arguments[-1] else answer

    def _within_transaction(self, name: str, *arguments: str) -> Any:
        keys, own = [each.encode() for each in arguments], self.own
        if name == "end":
            if self.commits:
                with self.leveldb.write_batch() as batch:
                    for key in list(self.leveldb.iterator(include_value=False)):
                        batch.delete(key)
                    for key, value in own.cursor():
                        batch.put(key, value)
                own.commit()
            else:
                own.abort()
            self.own = None
            return None
        if name == "keys":
            return [key.decode() for key in own.cursor().iternext(values=False)]
        result = getattr(own, name)(*keys)
        return result.decode() if isinstance(result, bytes) else None

    def _move(self, name: str, *arguments: str) -> str | None:
        if name == "close":
            self.cursor = None
            return None
        if name == "seek":
            there = self.cursor.set_range(arguments[0].encode())
        elif name in ("next", "prev") and not self.cursor.key():
            return "nowhere"  # their results differ, so ours is not compared
        else:
            there = getattr(self.cursor, name)()
        return self.cursor.key().decode() if there else None


def main() -> None:
    """Run the calls on both libraries and save the results."""
    with tempfile.TemporaryDirectory() as folder:
        peers = ReferenceStores(folder)
        answered = [[*call, peers.answer(*call)] for call in calls(700)]
    rows = ",\n".join(json.dumps(call, separators=(",", ":")) for call in answered)
    RECORD.write_text(f"[\n{rows}\n]\n", "ascii")


if __name__ == "__main__":
    main()
